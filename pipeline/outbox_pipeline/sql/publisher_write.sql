-- Store which publisher the outbox has. The relay is not stored as the publisher while the connector's slot exists.
INSERT INTO {publisher} (road, why)
SELECT %(publisher)s, %(why)s
WHERE %(publisher)s = 'cdc' OR NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name ~ ('^' || %(slot)s || '(_[0-9]+of[0-9]+)?$'))
ON CONFLICT (only_row) DO UPDATE SET road = excluded.road, why = excluded.why, since = now()
