-- The states of a consumer's events, and the types that it has skipped without declaring them as ignored.

-- name: account_count
-- Count the entries of account_read by consumer and state. They come from counted_claims, so the applied ones are those of a sample.
-- An event that a consumer has queued as webhooks is not applied while a delivery is unfinished or discarded.
WITH counted_claims AS (
    SELECT consumer, event_id, received_at, discarded_at FROM {inbox} {sample} WHERE discarded_at IS NULL
    UNION ALL
    SELECT consumer, event_id, received_at, discarded_at FROM {inbox} WHERE discarded_at IS NOT NULL
)
SELECT consumer, state, count(*), extract(epoch FROM now() - min(since))::float8
FROM ({entries}) AS entries
WHERE NOT EXISTS (
    SELECT
    FROM {group} AS sender, (
        SELECT event_id FROM {job}
        WHERE consumer = %(webhooks)s
          AND (state IN ('new', 'waiting') OR state = 'ready' OR state = 'later' OR state = 'leased' OR state = 'dead')
        UNION ALL
        SELECT event_id FROM {inbox} WHERE consumer = %(webhooks)s AND discarded_at IS NOT NULL
    ) AS undelivered
    WHERE sender.handlers -> '*' ->> 'path' = %(webhooks)s AND sender.consumer = entries.consumer
      AND uuid_send(undelivered.event_id) = entries.event_id AND entries.state = 'applied'
)
GROUP BY consumer, state

-- name: account_count_incompatible
-- Count each consumer's parked events and jobs that wait for code which can read them.
SELECT CASE WHEN right(consumer, length(%(suffix)s)) = %(suffix)s THEN left(consumer, -length(%(suffix)s)) ELSE consumer END, count(*)
FROM {job}
WHERE incompatible AND state NOT IN ('done', 'dead')
GROUP BY 1

-- name: account_find_restriction
-- Find a restrictive policy that hides rows of a table from this session.
SELECT polname
FROM pg_policy, unnest(polroles) AS restricted
WHERE polrelid = to_regclass(%(table)s)::oid AND NOT polpermissive AND row_security_active(polrelid)
  AND CASE WHEN restricted = 0 THEN true ELSE pg_has_role(restricted, 'USAGE') END
LIMIT 1

-- name: account_find_jobs
-- Read the newest jobs that `put` has added, by their id, their key or a header. Reads the whole table.
SELECT consumer, state, attempts, split_part(COALESCE(error, ''), chr(10), 1) AS error, created_at, due_at, ended_at,
       event_id, event_type, topic, partition, "offset", key, NULL AS payload, headers
FROM {job}
WHERE topic = '' AND (%(consumer)s::text IS NULL OR consumer = %(consumer)s) AND COALESCE(created_at >= %(since)s, true)
  AND (event_id = %(id)s OR key = %(key)s OR headers @> %(header)s)
ORDER BY position DESC
LIMIT %(limit)s

-- name: account_read
-- Read the state of each event in the inbox's tables. A filter that is NULL matches all.
-- A dead letter, a parked event and a job have a claim too, so only a claim without any of them is applied.
-- Events move between these tables, which must therefore be read in one statement.
-- The subqueries hide the ids from the planner, as in seen_events. Each condition on a job's state matches an index.
WITH claims AS (
    SELECT consumer, event_id, received_at, discarded_at
    FROM {inbox}
    WHERE (%(consumers)s::text[] IS NULL OR consumer = ANY(%(consumers)s))
      AND (%(ids)b::uuid[] IS NULL OR event_id = ANY((SELECT %(ids)b::uuid[])::uuid[]))
), unfinished AS (
    SELECT *
    FROM (
        SELECT consumer, event_id, 'dead_letter' AS state, first_failed_at AS since, last_failed_at AS at, attempts, error
        FROM {dead_letter}
        UNION ALL
        SELECT CASE WHEN parked THEN left(consumer, -length(%(suffix)s)) ELSE consumer END, event_id,
               CASE WHEN parked THEN 'parked' WHEN state = 'dead' THEN 'dead_letter' ELSE 'job' END,
               created_at, ended_at, attempts, error
        FROM {job}
        CROSS JOIN LATERAL (SELECT right(consumer, length(%(suffix)s)) = %(suffix)s AS parked) AS kind
        WHERE state IN ('new', 'waiting') OR state = 'ready' OR state = 'later' OR state = 'leased' OR state = 'dead'
    ) AS stored
    WHERE (%(consumers)s::text[] IS NULL OR consumer = ANY(%(consumers)s))
      AND (%(ids)b::uuid[] IS NULL OR event_id = ANY(%(ids)b::uuid[]))
)
SELECT uuid_send(event_id) AS event_id, consumer,
       COALESCE(state, CASE WHEN discarded_at IS NULL THEN 'applied' ELSE 'discarded' END) AS state,
       COALESCE(since, received_at) AS since,
       COALESCE(at, since, discarded_at, received_at) AS at,
       COALESCE(attempts, 0) AS attempts,
       split_part(COALESCE(error, ''), chr(10), 1) AS error
FROM claims
FULL JOIN unfinished USING (consumer, event_id)

-- name: account_record_ignored
-- Record the types that a consumer ignores, also in the groups that it had earlier.
UPDATE {group} SET ignored_types = %(types)s::text[] WHERE consumer = %(consumer)s AND ignored_types <> %(types)s::text[]

-- name: unknown_types_add
-- Record that a group has skipped an event of an unknown type. The earliest time is kept for each type.
UPDATE {group}
SET unknown_types = unknown_types || jsonb_build_object(
    %(type)s::text, LEAST((unknown_types ->> %(type)s::text)::bigint, %(milliseconds)s::bigint)
)
WHERE consumer = %(consumer)s AND group_id = %(group)s

-- name: unknown_types_read
-- Read the unknown types that any group of a consumer has skipped, each with its earliest time.
SELECT key, min(value::bigint)
FROM {group}, jsonb_each_text(unknown_types)
WHERE consumer = %(consumer)s
GROUP BY key

-- name: unknown_types_remove
-- Forget these unknown types, also in the groups that the consumer had earlier.
UPDATE {group} SET unknown_types = unknown_types - %(types)s::text[] WHERE consumer = %(consumer)s
