-- Pause an endpoint, unless it is gone and therefore collects no events.
UPDATE {endpoint} SET state = 'paused' WHERE name = %(name)s AND state <> 'gone'
