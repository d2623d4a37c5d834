-- The job queue of the durable inbox.

-- name: durable_advance
-- Make the first waiting job the head of each of these queues.
-- Run this after the statement that ended the previous head, so that it sees jobs added in the meantime.
-- With = instead of BETWEEN, the planner may scan the whole table by primary key when one queue is very long.
-- FOR UPDATE makes it go on to the next job if the first one is being cancelled.
UPDATE {job}
SET state = CASE WHEN due_at > now() THEN 'later' ELSE 'ready' END
WHERE position = ANY(ARRAY(
    SELECT (
        SELECT behind.position
        FROM {job} AS behind
        WHERE behind.consumer = %(consumer)s AND behind.queue BETWEEN ended.queue AND ended.queue
          AND behind.state IN ('new', 'waiting')
        ORDER BY behind.queue, behind.position
        LIMIT 1
        FOR UPDATE
    )
    FROM unnest(%(queues)s::bytea[]) AS ended(queue)
))

-- name: durable_cancel
-- End a job that durable_lock_unstarted has locked. Its claim stays, so a job with the same id is not added again.
WITH deleted AS (
    DELETE FROM {job} WHERE position = ANY(%(positions)b::bigint[]) AND NOT %(keep)s::boolean
), kept AS (
    UPDATE {job} SET state = 'done', ended_at = now(), error = 'cancelled'
    WHERE position = ANY(%(positions)b::bigint[]) AND %(keep)s::boolean
)
UPDATE {inbox} SET discarded_at = now() WHERE event_id = ANY(%(ids)s::uuid[]) AND consumer = %(consumer)s

-- name: durable_count_failed
-- Count the dead jobs of a consumer, and those that wait for code which can read them.
SELECT (SELECT count(*) FROM {job} WHERE consumer = %(consumer)s AND state = 'dead'),
       (SELECT count(*) FROM {job} WHERE consumer = %(consumer)s AND incompatible AND state NOT IN ('done', 'dead'))

-- name: durable_count_workers
-- Count the workers of each consumer whose lease has not expired.
SELECT consumer, count(*) FROM {worker} WHERE alive_until > now() GROUP BY consumer

-- name: durable_discard
-- Delete dead jobs. Their inbox rows stay, marked as discarded, so a job with the same id is not added again.
-- A job without such a row, such as a webhook delivery, gets one.
WITH deleted AS (
    DELETE FROM {job} WHERE state = 'dead' AND position = ANY(%(positions)b::bigint[]) RETURNING position, consumer, event_id
), marked AS (
    INSERT INTO {inbox} (event_id, consumer, discarded_at)
    SELECT DISTINCT event_id, consumer, now() FROM deleted
    ON CONFLICT (event_id, consumer) DO UPDATE SET discarded_at = now()
)
SELECT position FROM deleted

-- name: durable_enqueue
-- Queue jobs in the given order. A job without a key is ready at once; one with a key passes the table's trigger, and is then sorted.
-- With `notify`, it also does what durable_notify does.
WITH queued AS (
    INSERT INTO {job} (
        consumer, state, queue, priority, due_at,
        event_id, event_type, topic, partition, "offset", key, payload, headers
    )
    SELECT %(consumer)s,
           CASE WHEN j.queue IS NOT NULL THEN 'new' WHEN j.due_at > now() THEN 'later' ELSE 'ready' END,
           j.queue, j.priority, COALESCE(j.due_at, now()),
           j.event_id, j.event_type, j.topic, j.partition, j."offset", j.key, j.payload, j.headers::jsonb
    FROM unnest(
             %(queues)b::bytea[], %(priorities)b::smallint[], %(due)b::timestamptz[],
             %(ids)s::uuid[], %(types)b::text[], %(topics)b::text[], %(partitions)b::integer[],
             %(offsets)b::bigint[], %(keys)b::bytea[], %(payloads)b::bytea[], %(headers)b::text[]
         ) WITH ORDINALITY AS j(
             queue, priority, due_at,
             event_id, event_type, topic, partition,
             "offset", key, payload, headers, place
         )
    ORDER BY j.place
)
SELECT pg_notify(%(channel)s, '') WHERE %(notify)s::boolean

-- name: durable_expire_lease
-- End the lease of a worker whose process has died.
UPDATE {worker} SET alive_until = '-infinity' WHERE consumer = %(consumer)s AND name = %(name)s

-- name: durable_fail
-- Schedule another attempt for a job that this worker holds; the job stays the head of its queue.
UPDATE {job}
SET state = 'later', due_at = now() + make_interval(secs => %(delay)s), attempts = %(attempts)s,
    error = %(error)s, incompatible = %(incompatible)s, suspect = false, worker = NULL
WHERE position = %(position)s AND taken = %(token)s AND worker = %(worker)s

-- name: durable_find_heads
-- Find the head of each of these queues; NULL for a queue without one. One subquery for each queue, so that every plan uses the index.
SELECT (
    SELECT head.position
    FROM {job} AS head
    WHERE head.consumer = %(consumer)s AND head.queue = wanted.queue
      AND head.state IN ('ready', 'later', 'leased') AND head.queue IS NOT NULL
)
FROM unnest(%(queues)b::bytea[]) WITH ORDINALITY AS wanted(queue, place)
ORDER BY wanted.place

-- name: durable_finish
-- Delete finished jobs that this worker still holds. If two workers finish a job, only one matches its row.
-- There is deliberately no condition on `state`, so that the planner cannot choose an index on states.
-- None is needed, because only leased jobs have a worker.
DELETE FROM {job} AS job
USING unnest(%(positions)b::bigint[], %(tokens)b::integer[]) AS mine(position, taken)
WHERE job.position = mine.position AND job.taken = mine.taken
  AND job.worker = %(worker)s
RETURNING job.queue

-- name: durable_finish_keeping
-- Mark finished jobs as done if this worker still holds them.
-- If two workers finish the same job, only one matches its row.
UPDATE {job} AS job
SET state = 'done', ended_at = now(), worker = NULL, error = NULL
FROM unnest(%(positions)b::bigint[], %(tokens)b::integer[]) AS mine(position, taken)
WHERE job.position = mine.position AND job.taken = mine.taken
  AND job.worker = %(worker)s
RETURNING job.queue

-- name: durable_finish_one
-- As durable_finish and durable_advance, for one job. It fails if the job is lost, so that no COMMIT follows.
SELECT {finish_job}(%(path)s::text, %(position)s::bigint, %(token)s::integer, %(worker)s::bigint, %(keep)s::boolean)

-- name: durable_give_back
-- Make jobs that this worker holds ready for other workers, at once or after a delay.
UPDATE {job} AS job
SET state = CASE WHEN %(delay)s::float8 > 0 THEN 'later' ELSE 'ready' END,
    due_at = CASE
        WHEN %(delay)s::float8 > 0 THEN now() + make_interval(secs => %(delay)s::float8) ELSE job.due_at
    END,
    worker = NULL
FROM unnest(%(positions)b::bigint[], %(tokens)b::integer[]) AS mine(position, taken)
WHERE job.position = mine.position AND job.taken = mine.taken
  AND job.worker = %(worker)s

-- name: durable_heartbeat
-- Extend a worker's lease. Matches no row when the worker was removed because its lease had expired.
UPDATE {worker} SET alive_until = now() + make_interval(secs => %(lease)s) WHERE id = %(worker)s

-- name: durable_is_timer
-- A condition for a job in the state 'later': it has a key, and has not joined the queue of that key yet.
(queue IS NULL AND COALESCE(length(key), 0) > 0)

-- name: durable_join_timers
-- Put timers at the end of their queues. Each needs a different key, because the order of the new positions is not defined.
UPDATE {job}
SET position = DEFAULT, state = 'new', queue = {queue_of_key}, due_at = LEAST(due_at, now())
WHERE position = ANY(%(positions)b::bigint[])

-- name: durable_label_session
-- Name a session of a worker's handlers, for durable_remove_expired_workers.
SELECT set_config('application_name', %(label)s, false)

-- name: durable_lock_jobs
-- Lock these new jobs, or these heads, so that nobody can finish or cancel them during this transaction.
-- Returns those that were locked. Jobs that another transaction has locked are skipped. For ||, see durable_make_due_ready.
SELECT position, state = 'leased' AS leased
FROM {job}
WHERE position = ANY(%(positions)b::bigint[])
  AND state || '' = ANY(CASE WHEN %(are_new)s::boolean THEN ARRAY['new'] ELSE ARRAY['ready', 'later', 'leased'] END)
FOR UPDATE SKIP LOCKED

-- name: durable_lock_unstarted
-- Lock a job that no worker holds and that has not failed. Returns its queue too, if it is the head.
SELECT position, CASE WHEN state IN ('ready', 'later') THEN queue END
FROM {job}
WHERE event_id = ANY(%(ids)s::uuid[]) AND consumer = %(consumer)s
  AND state IN ('new', 'waiting', 'ready', 'later') AND attempts = 0 AND NOT suspect
FOR UPDATE

-- name: durable_make_due_ready
-- Mark delayed jobs that are now due as ready, the longest overdue first.
-- Timers count towards the limit, so that a backlog of them is not read again and again.
-- With a plain comparison of `state`, the planner might choose an index on states instead of the primary key.
UPDATE {job}
SET state = 'ready'
WHERE position = ANY(ARRAY(
    SELECT job.position
    FROM (
        SELECT position, {is_timer} AS is_timer
        FROM {job}
        WHERE consumer = %(consumer)s AND state = 'later' AND due_at <= now()
        ORDER BY due_at
        LIMIT %(limit)s
    ) AS due, LATERAL (
        SELECT position FROM {job} WHERE position = due.position AND state || '' = 'later' AND due_at <= now() FOR UPDATE SKIP LOCKED
    ) AS job
    WHERE NOT due.is_timer
))

-- name: durable_make_incompatible_due
-- Make the jobs or parked events due now that the code of their last attempt could not read.
UPDATE {job}
SET due_at = now()
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {job}
    WHERE consumer = %(consumer)s AND incompatible AND state NOT IN ('done', 'dead') AND state <> 'leased'
    FOR UPDATE SKIP LOCKED
))

-- name: durable_make_heads
-- Make these jobs the heads of their queues.
UPDATE {job}
SET state = CASE WHEN due_at > now() THEN 'later' ELSE 'ready' END
WHERE position = ANY(%(positions)b::bigint[])

-- name: durable_mark_dead
-- Mark a job as dead and store its error, if this worker still holds it.
UPDATE {job}
SET state = 'dead', ended_at = now(), attempts = %(attempts)s, error = %(error)s, worker = NULL
WHERE position = %(position)s AND taken = %(token)s AND worker = %(worker)s
RETURNING queue

-- name: durable_notify
-- Notify the workers when this transaction commits; PostgreSQL merges several calls in one transaction.
SELECT pg_notify(%(channel)s, '')

-- name: durable_purge
-- Remove a batch of done jobs that have been kept long enough.
DELETE FROM {job}
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {job}
    WHERE consumer = %(consumer)s AND state = 'done' AND ended_at < now() - make_interval(secs => %(retention)s)
    ORDER BY ended_at
    LIMIT %(limit)s
    FOR UPDATE SKIP LOCKED
))

-- name: durable_read_new
-- Read the oldest jobs that are not yet sorted into their queue; none if another worker is sorting.
-- The subquery runs once, before any row is read, and takes the lock for sorting until the transaction ends.
SELECT position, queue
FROM {job}
WHERE consumer = %(consumer)s AND state = 'new'
  AND (SELECT pg_try_advisory_xact_lock(hashtextextended(%(lock)s, 7239016554)))
ORDER BY position
LIMIT %(limit)s

-- name: durable_read_timers
-- Lock and read the timers that are due, the earliest first; none if another worker is sorting. See durable_read_new.
SELECT position, key
FROM {job}
WHERE consumer = %(consumer)s AND state = 'later' AND due_at <= COALESCE(%(now)s::timestamptz, statement_timestamp()) AND {is_timer}
  AND (SELECT pg_try_advisory_xact_lock(hashtextextended(%(lock)s, 7239016554)))
ORDER BY due_at, position
LIMIT %(limit)s
FOR UPDATE SKIP LOCKED

-- name: durable_retry_dead
-- Retry dead jobs in their original order, and reset their attempt counts.
-- They become due one after another, `interval` seconds apart.
WITH again AS (
    SELECT position AS place,
           now() + make_interval(secs => (%(earlier)s + row_number() OVER (ORDER BY position) - 1) * %(interval)s) AS due
    FROM {job}
    WHERE state = 'dead' AND position = ANY(%(positions)b::bigint[])
)
UPDATE {job}
SET state = CASE WHEN queue IS NOT NULL THEN 'new' WHEN due > now() THEN 'later' ELSE 'ready' END,
    attempts = 0, suspect = false, due_at = due, ended_at = NULL
FROM again
WHERE position = place AND state = 'dead'
RETURNING position

-- name: durable_register
-- Register a worker with a lease that starts now, and its own database session.
-- Its handlers use other sessions, whose transactions have the returned label as application_name.
INSERT INTO {worker} (consumer, name, alive_until, backend, backend_start)
SELECT %(consumer)s, %(name)s, now() + make_interval(secs => %(lease)s), pg_backend_pid(),
       (SELECT backend_start FROM pg_stat_activity WHERE pid = pg_backend_pid())
RETURNING id, 'outbox worker ' || id || '/' || backend

-- name: durable_remove_expired_workers
-- Remove workers whose lease has expired and terminate their sessions, so that a frozen worker holds no locks. Terminates sessions of this role only.
WITH dead AS (
    DELETE FROM {worker}
    WHERE id = ANY(ARRAY(
        SELECT id
        FROM {worker}
        WHERE consumer = %(consumer)s AND alive_until < now()
        FOR UPDATE SKIP LOCKED
    ))
    RETURNING id, name, backend, backend_start
)
SELECT dead.name, bool_or(pg_terminate_backend(session.pid)) AS ended
FROM dead
LEFT JOIN pg_stat_activity AS session
    ON (session.pid = dead.backend AND session.backend_start = dead.backend_start
        OR session.application_name = 'outbox worker ' || dead.id || '/' || dead.backend)
   AND session.usename = current_user
GROUP BY dead.id, dead.name

-- name: durable_repair_queues
-- Repair queues that have no head: set their first waiting job back to 'new', so that it is sorted again.
-- A queue loses its head only if rows are deleted by hand.
UPDATE {job} AS job
SET state = 'new'
WHERE position = ANY(ARRAY(
    SELECT min(position)
    FROM {job} AS behind
    WHERE behind.consumer = %(consumer)s AND behind.state = 'waiting'
      AND NOT EXISTS (
          SELECT FROM {job} AS head
          WHERE head.consumer = behind.consumer AND head.queue = behind.queue
            AND head.state IN ('ready', 'later', 'leased') AND head.queue IS NOT NULL
      )
    GROUP BY behind.queue
))
  AND job.state = 'waiting'

-- name: durable_take_back
-- Make the leased jobs of removed workers ready again.
-- The job itself may crash its workers, so each consecutive crash after the first counts as an attempt.
UPDATE {job} AS job
SET state = 'ready', worker = NULL, attempts = attempts + suspect::integer, suspect = true,
    error = 'its worker died'
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {job} AS leased
    WHERE consumer = %(consumer)s AND state = 'leased'
      AND NOT EXISTS (SELECT FROM {worker} WHERE id = leased.worker)
    FOR UPDATE OF leased SKIP LOCKED
))

-- name: durable_set_waiting
-- Put jobs behind the head of their queue.
UPDATE {job} SET state = 'waiting' WHERE position = ANY(%(positions)b::bigint[])

-- name: durable_status
-- Count the jobs of one consumer, or of all, by state, with the age of the oldest in seconds.
-- Done jobs are counted in a sample. Each condition on the other states matches an index.
SELECT consumer, state, count(*) AS jobs, extract(epoch FROM now() - min(created_at))::float8 AS oldest
FROM (
    SELECT consumer, state, created_at FROM {job}
    WHERE state IN ('new', 'waiting') OR state = 'ready' OR state = 'later' OR state = 'leased' OR state = 'dead'
    UNION ALL
    SELECT consumer, state, created_at FROM {job} {sample} WHERE state = 'done'
) AS jobs
WHERE %(consumer)s::text IS NULL OR consumer = %(consumer)s
GROUP BY consumer, state
ORDER BY consumer, state

-- name: durable_take
-- Lease the first ready jobs for a registered worker.
-- The column `taken` counts a job's leases and serves as its fencing token.
UPDATE {job}
SET state = 'leased', worker = %(worker)s, taken = taken + 1
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {job}
    WHERE consumer = %(consumer)s AND state = 'ready'
      AND EXISTS (SELECT FROM {worker} WHERE id = %(worker)s)
    ORDER BY priority DESC, position
    LIMIT %(limit)s
    FOR UPDATE SKIP LOCKED
))
RETURNING position, taken, attempts, suspect, incompatible, priority, queue, uuid_send(event_id) AS event_id, event_type, topic,
          partition, "offset", key, payload, headers

-- name: durable_test_count_failure
-- For a test: count a failed attempt of a job.
UPDATE {job} SET attempts = attempts + 1 WHERE position = %(position)s

-- name: durable_test_list
-- For a test: list the unfinished jobs that are due or in a queue, in their order, and whether each is due.
SELECT position, queue, is_due
FROM {job}, LATERAL (SELECT due_at <= COALESCE(%(now)s::timestamptz, statement_timestamp()) OR state = 'new' AND taken = 0) AS job(is_due)
WHERE consumer = %(consumer)s AND state NOT IN ('done', 'dead') AND (queue IS NOT NULL OR is_due AND NOT {is_timer})
ORDER BY position

-- name: durable_test_read
-- For a test: read a job, unless it has been cancelled.
SELECT uuid_send(event_id), event_type, topic, partition, "offset", key, payload, CAST(headers AS text), attempts
FROM {job}
WHERE position = %(position)s AND state <> 'done'

-- name: durable_test_remove
-- For a test: remove a job that has ended.
DELETE FROM {job} WHERE position = %(position)s

-- name: durable_touch_heads
-- Write a new row version of each of these heads that has no waiting job behind it yet.
-- A transaction with an older snapshot then fails to finish or cancel the head, instead of missing the next job.
UPDATE {job} AS head
SET taken = taken
WHERE position = ANY(%(positions)b::bigint[]) AND 'new' = (
    SELECT behind.state
    FROM {job} AS behind
    WHERE behind.consumer = head.consumer AND behind.queue BETWEEN head.queue AND head.queue
      AND behind.state IN ('new', 'waiting')
    ORDER BY behind.queue, behind.position
    LIMIT 1
)

-- name: durable_unregister
-- Remove a worker that holds no jobs.
DELETE FROM {worker} WHERE id = %(worker)s
