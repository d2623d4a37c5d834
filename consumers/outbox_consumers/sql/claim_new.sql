-- Mark events as handled by this consumer. Fails with a unique violation (23505) if one is a duplicate.
-- The ids are inserted in sorted order, so that two batches never deadlock.
INSERT INTO {inbox} (event_id, consumer)
SELECT event_id, %(consumer)s FROM unnest(%(ids)s::uuid[]) AS event_id
ORDER BY event_id
