-- Claiming event ids in the inbox, and looking them up.

-- name: claim
-- Mark events as handled by this consumer, and return those that are new.
-- The ids are inserted in sorted order, so that two batches never deadlock.
INSERT INTO {inbox} (event_id, consumer)
SELECT event_id, %(consumer)s FROM unnest(%(ids)s::uuid[]) AS event_id
ORDER BY event_id
ON CONFLICT DO NOTHING
RETURNING uuid_send(event_id)

-- name: claim_new
-- Mark events as handled by this consumer. Fails with a unique violation (23505) if one is a duplicate.
-- The ids are inserted in sorted order, so that two batches never deadlock.
INSERT INTO {inbox} (event_id, consumer)
SELECT event_id, %(consumer)s FROM unnest(%(ids)s::uuid[]) AS event_id
ORDER BY event_id

-- name: claim_one
-- As claim_new, for one event. It is sent with the COMMIT, as text.
INSERT INTO {inbox} (event_id, consumer) VALUES (%(id)s::uuid, %(consumer)s)

-- name: find_handlers
-- Return a row if a consumer of this name had handlers at its last start.
SELECT 1 FROM {group} WHERE consumer = %(consumer)s AND handlers <> jsonb_build_object() LIMIT 1

-- name: look_up
-- As seen_events, with an additional row of NULL if any key of this consumer has parked events.
-- An event is parked and claimed in one transaction, so the snapshot of this statement shows both or neither.
-- The subqueries on the job table are sorted so that they use indexes.
SELECT uuid_send(event_id)
FROM {inbox}
WHERE consumer = %(consumer)s AND event_id BETWEEN %(lowest)s::uuid AND %(highest)s::uuid
  AND event_id = ANY((SELECT %(ids)s::uuid[])::uuid[])
UNION ALL
SELECT NULL WHERE COALESCE(
    (SELECT queue FROM {job}
     WHERE consumer = %(parked)s AND state IN ('ready', 'later', 'leased') AND queue IS NOT NULL
     ORDER BY queue LIMIT 1),
    (SELECT queue FROM {job} WHERE consumer = %(parked)s AND state IN ('new', 'waiting') ORDER BY queue LIMIT 1)
) IS NOT NULL

-- name: may_find_handlers
-- Return a row if the columns of find_handlers exist and this role may read them.
SELECT 1
FROM pg_attribute
WHERE attrelid = to_regclass(%(table)s) AND attname IN ('consumer', 'handlers')
HAVING count(*) FILTER (WHERE has_column_privilege(attrelid, attnum, 'SELECT')) = 2

-- name: read_receipt_times
-- Read when each consumer has received the first and the last of its ids in a sample.
SELECT consumer, min(received_at) AS first_received, max(received_at) AS last_received
FROM {inbox} {sample}
GROUP BY consumer
ORDER BY consumer

-- name: renew_ids
-- Set received_at of these claims to now, unless it is recent. Locked rows are skipped.
UPDATE {inbox} SET received_at = now()
WHERE consumer = %(consumer)s AND event_id = ANY(ARRAY(
    SELECT event_id FROM {inbox}
    WHERE consumer = %(consumer)s AND event_id = ANY(%(ids)s::uuid[]) AND received_at < now() - interval '12 hours'
    FOR UPDATE SKIP LOCKED
))

-- name: seen_before
-- Return those of these events that this consumer received before a time.
SELECT uuid_send(event_id)
FROM {inbox}
WHERE consumer = %(consumer)s AND event_id = ANY(%(ids)s::uuid[]) AND received_at < %(moment)s

-- name: seen_events
-- Return those of these events that this consumer has handled.
-- The subquery hides the ids from the planner, because planning for a thousand ids takes five times as long as the search.
-- Partitions are pruned by the lowest and the highest id instead.
SELECT uuid_send(event_id)
FROM {inbox}
WHERE consumer = %(consumer)s AND event_id BETWEEN %(lowest)s::uuid AND %(highest)s::uuid
  AND event_id = ANY((SELECT %(ids)s::uuid[])::uuid[])
