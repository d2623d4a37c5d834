-- Pause an endpoint. One in the state 'gone' is left alone, because it must not start collecting events
-- again.
UPDATE {endpoint} SET state = 'paused' WHERE name = %(name)s AND state <> 'gone'
