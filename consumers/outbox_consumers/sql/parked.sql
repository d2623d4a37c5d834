-- Parked events.

-- name: parked_add
-- Park an event. A parked event uses `ended_at` for the end of its last attempt.
INSERT INTO {job} (
    consumer, state, queue, priority, due_at, created_at, ended_at,
    event_id, event_type, topic, partition, "offset", key, payload, headers, attempts, error, incompatible
) VALUES (
    %(consumer)s, CASE WHEN %(queue)s::bytea IS NULL THEN 'later' ELSE 'new' END, %(queue)s, 0,
    now() + make_interval(secs => %(delay)s), %(first_failed_at)s, now(), %(event_id)s, %(event_type)s,
    %(topic)s, %(partition)s, %(offset)s, %(key)s, %(payload)s, %(headers)s::text::jsonb,
    %(attempts)s, %(error)s, %(incompatible)s
)

-- name: parked_count
-- Count a consumer's parked events, and read the age of the oldest. Each condition on the state matches an index.
-- Its incompatible events and its dead letters are counted too, to save a round trip.
SELECT count(*), COALESCE(extract(epoch FROM now() - min(created_at)), 0)::float8, count(*) FILTER (WHERE incompatible),
       (SELECT count(*) FROM {dead_letter} WHERE consumer = %(plain_name)s)
FROM {job}
WHERE consumer = %(consumer)s AND (state IN ('new', 'waiting') OR state = 'ready' OR state = 'later' OR state = 'leased')

-- name: parked_discard
-- Delete parked events. Locks them in the order in which a consumer does. A running attempt is then rolled back.
-- Their claims stay in the inbox, marked as discarded.
WITH deleted AS (
    DELETE FROM {job}
    WHERE position = ANY(ARRAY(
        SELECT position FROM {job} WHERE position = ANY(%(positions)b::bigint[]) ORDER BY position FOR UPDATE
    ))
    RETURNING position, consumer, queue, event_id
), marked AS (
    UPDATE {inbox} SET discarded_at = now()
    WHERE (consumer, event_id) IN (SELECT left(consumer, -length(%(suffix)s)), event_id FROM deleted)
)
SELECT position, consumer, queue FROM deleted

-- name: parked_excuse
-- Prevent the running attempt of a parked event from being counted as a crash if it never finishes.
UPDATE {job} SET suspect = false
WHERE position = (SELECT position FROM {job} WHERE position = %(position)s AND taken = %(token)s FOR UPDATE SKIP LOCKED)

-- name: parked_find_queues
-- Return those of these queues that are not empty. For BETWEEN, see durable_advance.
SELECT wanted.queue
FROM unnest(%(queues)b::bytea[]) AS wanted(queue)
WHERE COALESCE(
    (SELECT position FROM {job}
     WHERE consumer = %(consumer)s AND queue = wanted.queue
       AND state IN ('ready', 'later', 'leased') AND queue IS NOT NULL),
    (SELECT position FROM {job}
     WHERE consumer = %(consumer)s AND queue BETWEEN wanted.queue AND wanted.queue AND state IN ('new', 'waiting')
     ORDER BY queue, position LIMIT 1)
) IS NOT NULL

-- name: parked_give_back
-- Stop counting an attempt that ended without a result and without a crash.
UPDATE {job}
SET state = CASE state WHEN 'leased' THEN 'later' ELSE state END, worker = NULL, taken = taken - 1,
    due_at = now() + make_interval(secs => %(delay)s)
WHERE position = %(position)s AND taken = %(token)s

-- name: parked_or_queued
-- List the parked events and unfinished jobs of a consumer that have a key, each with the record that it came from.
SELECT uuid_send(event_id), topic, partition, "offset", position, consumer = %(parked)s
FROM {job}
WHERE consumer IN (%(consumer)s, %(parked)s) AND state NOT IN ('done', 'dead') AND queue IS NOT NULL

-- name: parked_postpone
-- Record a failed attempt of a parked event and when the next one is due, unless it was taken again.
UPDATE {job}
SET state = CASE WHEN state IN ('leased', 'ready') THEN 'later' ELSE state END, worker = NULL, taken = 0,
    attempts = %(attempts)s, error = %(error)s, incompatible = %(incompatible)s,
    ended_at = now(), due_at = now() + make_interval(secs => %(delay)s)
WHERE position = %(position)s AND taken = %(token)s

-- name: parked_remove
-- Delete a parked event, unless it was taken again or is no longer the head of its queue.
DELETE FROM {job}
WHERE position = %(position)s AND taken = %(token)s AND state NOT IN ('new', 'waiting')
RETURNING queue

-- name: parked_remove_or_fail
-- As parked_remove, for sending with the COMMIT. It fails if no row is deleted, so that no COMMIT follows.
WITH removed AS ({remove}) SELECT pg_catalog.current_setting({failure}) WHERE NOT EXISTS (SELECT FROM removed)

-- name: parked_renew
-- Extend the leases of parked events whose attempts still run. Skips those that are being committed.
UPDATE {job}
SET worker = pg_backend_pid(), due_at = now() + make_interval(secs => %(lease)s)
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {job} AS leased
    JOIN unnest(%(positions)b::bigint[], %(tokens)b::integer[]) AS mine(position, taken) USING (position, taken)
    WHERE state = 'leased'
    FOR UPDATE OF leased SKIP LOCKED
))

-- name: parked_retry
-- Make parked events due now, and have the waiting ones sorted again. Skips events that are being handled.
-- Returns each with the id of the first event of its queue, if that is an earlier one that this transaction does not retry.
UPDATE {job} AS job
SET due_at = now(), state = CASE state WHEN 'waiting' THEN 'new' ELSE state END
WHERE position = ANY(ARRAY(
    SELECT position FROM {job} WHERE position = ANY(%(positions)b::bigint[]) AND state <> 'leased' FOR UPDATE SKIP LOCKED
))
RETURNING position, (
    SELECT head.event_id
    FROM {job} AS head
    WHERE head.consumer = job.consumer AND head.queue = job.queue AND head.state IN ('ready', 'later', 'leased')
      AND head.position < job.position AND head.position <> ALL(%(positions)b::bigint[]) AND head.due_at <> now()
)

-- name: parked_sort_again
-- Have the waiting events of these queues sorted again, because the queues may have lost their heads.
UPDATE {job}
SET state = 'new'
WHERE state = 'waiting' AND (consumer, queue) IN (SELECT * FROM unnest(%(consumers)b::text[], %(queues)b::bytea[]))

-- name: parked_take
-- Count an attempt of each of the oldest parked events that are ready, and lease them to this session until `due_at`.
-- `taken` counts the attempts that have begun since one last ended: more than one means that a process crashed.
-- If one of the events was leased at a crash, only the first is taken, so that the next crash is traced to its event.
-- An event waits if an older one of its key was retried and is not sorted yet. For BETWEEN, see durable_advance.
WITH ready AS (
    SELECT position, taken
    FROM {job} AS head
    WHERE consumer = %(consumer)s AND state = 'ready'
      AND position <= COALESCE((
          SELECT position FROM {job}
          WHERE consumer = %(consumer)s AND queue BETWEEN head.queue AND head.queue AND state IN ('new', 'waiting')
          ORDER BY queue, position LIMIT 1
      ), position)
    ORDER BY priority DESC, position
    LIMIT %(limit)s
    FOR UPDATE SKIP LOCKED
)
UPDATE {job}
SET state = 'leased', worker = pg_backend_pid(), due_at = now() + make_interval(secs => %(lease)s), taken = taken + 1,
    suspect = true
WHERE position = ANY((
    SELECT CASE WHEN max(taken) > 0 THEN ARRAY[min(position)] ELSE array_agg(position) END FROM ready
)::bigint[])
RETURNING position, taken, attempts, incompatible, created_at, uuid_send(event_id) AS event_id, event_type, topic,
          partition, "offset", key, payload, headers, queue

-- name: parked_take_back
-- Make leased events ready again if their lease has expired or their session has ended, for example in a crash.
-- An attempt is not counted if parked_excuse has reset its `suspect` flag.
UPDATE {job}
SET state = 'ready', worker = NULL, taken = CASE WHEN suspect THEN taken ELSE taken - 1 END
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {job} AS leased
    WHERE consumer = %(consumer)s AND state = 'leased'
      AND (due_at <= now() OR NOT EXISTS (SELECT FROM pg_stat_get_activity(leased.worker::integer)))
    FOR UPDATE OF leased SKIP LOCKED
))
