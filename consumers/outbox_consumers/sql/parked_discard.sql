-- Delete parked events. Locks them in the order in which a consumer does, and waits for one that is being handled.
DELETE FROM {job}
WHERE position = ANY(ARRAY(
    SELECT position FROM {job} WHERE position = ANY(%(positions)b::bigint[]) ORDER BY position FOR UPDATE
))
RETURNING position, consumer, queue
