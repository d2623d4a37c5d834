-- The names of consumers: which events each handles, and renaming, splitting or merging them.

-- name: lock_groups
-- Make processes that start under these names, and a renaming, wait until the transaction ends.
SELECT FROM {group} WHERE consumer = ANY(%(names)s::text[]) ORDER BY consumer, cluster_id, group_id FOR UPDATE

-- name: lock_new_handlers
-- Let one consumer group at a time record events that it has not handled before, until the transaction ends.
SELECT pg_advisory_xact_lock(hashtextextended(to_regclass(%(inbox)s)::oid::text, 7239016556))

-- name: read_groups
-- List the groups of all consumers. Other roles write them too, so malformed rows are left out.
-- JSON is returned as text, so that a value which Python cannot parse affects only its own row.
SELECT consumer, cluster_id, group_id, starts::text, topics, handlers::text, history::text, handler_history::text, former_names, format,
       jsonb_path_query_array(handlers, '$.keyvalue() ? (@.value.awaited == true).key', silent => true) AS awaited_types,
       handlers -> '*' ->> 'path' IS NOT DISTINCT FROM %(webhooks)s AS sends_webhooks, unknown_types::text, ignored_types,
       (
           SELECT json_agg(json_build_array(topic, partition, topic_id, "offset", owed))::text
           FROM {position} AS saved
           WHERE (saved.consumer, saved.cluster_id, saved.group_id) = (stored.consumer, stored.cluster_id, stored.group_id)
             AND owed <> jsonb_build_object()
       ) AS owing
FROM {group} AS stored
WHERE jsonb_typeof(starts) = 'object' AND jsonb_typeof(handlers) = 'object' AND jsonb_typeof(unknown_types) = 'object'
ORDER BY consumer, cluster_id, group_id

-- name: record_handlers
-- Record the handlers and topics with which a group starts.
UPDATE {group} SET handlers = %(handlers)s, topics = %(topics)s::text[]
WHERE consumer = %(consumer)s AND cluster_id = %(cluster)s AND group_id = %(group)s

-- name: rename_count
-- Count what the inbox has under the old name. Reads the whole inbox.
-- If topics and types are given, only the dead letters, parked events and unfinished jobs of these pairs are counted.
WITH unfinished AS (
    SELECT kind, consumer
    FROM (
        SELECT 'dead letter' AS kind, consumer, topic, event_type FROM {dead_letter}
        UNION ALL
        SELECT 'job', consumer, topic, event_type FROM {job} WHERE state <> 'done' OR %(types)s::text[] IS NULL
    ) AS stored
    WHERE consumer IN (%(old)s, %(old_parked)s)
      AND (%(types)s::text[] IS NULL OR (topic, event_type) IN (SELECT * FROM unnest(%(topics)s::text[], %(types)s::text[])))
)
SELECT
    (SELECT count(*) FROM {inbox} WHERE consumer = %(old)s) AS ids,
    (SELECT count(*) FROM unfinished WHERE kind = 'dead letter') AS dead_letters,
    (SELECT count(*) FROM unfinished WHERE consumer = %(old_parked)s) AS parked,
    (SELECT count(*) FROM unfinished WHERE kind = 'job' AND consumer = %(old)s) AS jobs,
    (
        SELECT count(*) FROM {inbox} AS former JOIN {inbox} AS later USING (event_id)
        WHERE former.consumer = %(old)s AND later.consumer = %(new)s
    ) AS under_both_names

-- name: rename_add_group
-- Add the group of a name that takes over some events, or add their topics to its row.
-- The name is in use again, so it is no longer a former name of the other consumer.
-- The other consumer also stops awaiting the handlers that it passes on.
WITH released AS (
    UPDATE {group} SET former_names = array_remove(former_names, %(new)s::text), handlers = handlers || %(passed_on)s
    WHERE consumer = %(old)s
)
INSERT INTO {group} AS known (consumer, cluster_id, group_id, starts, topics)
VALUES (%(new)s, %(cluster)s, %(group)s, %(starts)s, %(subscription)s::text[])
ON CONFLICT (consumer, cluster_id, group_id) DO UPDATE
SET starts = EXCLUDED.starts || known.starts, topics = known.topics || EXCLUDED.topics

-- name: rename_await_handlers
-- Record the event types that a group has taken over. The next start replaces these entries.
UPDATE {group} SET handlers = handlers || %(handlers)s WHERE consumer = %(new)s AND group_id = %(group)s

-- name: rename_copy_window
-- Give the new name the old name's limit of expired ids. The journal cannot be changed, so the entry is copied.
INSERT INTO {journal} (action, before_id, detail, consumer)
SELECT action, before_id, detail, %(new)s FROM {journal}
WHERE action = 'dropped' AND consumer = %(old)s
ORDER BY before_id DESC LIMIT 1

-- name: rename_drop_claims
-- Delete the new name's claims and attempt counts of events for which the old name has them too.
WITH attempts AS (
    DELETE FROM {attempt} AS later USING {attempt} AS former
    WHERE later.consumer = %(new)s AND former.consumer = %(old)s AND former.event_id = later.event_id
)
DELETE FROM {inbox} AS later USING {inbox} AS former
WHERE later.consumer = %(new)s AND former.consumer = %(old)s AND former.event_id = later.event_id

-- name: rename_drop_groups
-- If both names have a row for what will be the same group, merge the new name's row into the old name's row.
WITH dropped AS (
    DELETE FROM {group} AS later USING {group} AS former
    WHERE later.consumer = %(new)s AND former.consumer = %(old)s AND former.cluster_id = later.cluster_id
      AND (later.group_id = former.group_id OR (later.group_id, former.group_id) = (%(new_group)s, %(old_group)s))
    RETURNING later.*, former.group_id AS former_group
)
UPDATE {group} AS kept
SET starts = (
        -- Of two values for one key, the last is kept, which is the earlier start.
        SELECT COALESCE(jsonb_object_agg(key, value ORDER BY value DESC), jsonb_build_object())
        FROM (SELECT * FROM jsonb_each(dropped.starts) UNION ALL SELECT * FROM jsonb_each(kept.starts)) AS both_starts
    ),
    handlers = dropped.handlers || kept.handlers, topics = dropped.topics || kept.topics,
    unknown_types = dropped.unknown_types || kept.unknown_types
FROM dropped
WHERE kept.consumer = %(old)s AND kept.cluster_id = dropped.cluster_id AND kept.group_id = dropped.former_group

-- name: rename_drop_others
-- Delete the old name's rows for events that the new name still has to apply with handlers that the old name lacks.
-- The topics and types are those that the old name is responsible for.
WITH pending AS (
    SELECT unnest(%(unread)s::uuid[]) AS event_id
    UNION
    SELECT event_id
    FROM (
        SELECT event_id, topic, event_type FROM {dead_letter} WHERE consumer = %(new)s
        UNION ALL
        SELECT event_id, topic, event_type FROM {job} WHERE consumer IN (%(new)s, %(new_parked)s) AND state <> 'done'
    ) AS unfinished
    WHERE (topic, event_type) NOT IN (SELECT * FROM unnest(%(topics)s::text[], %(types)s::text[]))
), letters AS (
    DELETE FROM {dead_letter} WHERE consumer = %(old)s AND event_id IN (TABLE pending)
), jobs AS (
    DELETE FROM {job} WHERE consumer IN (%(old)s, %(old_parked)s) AND event_id IN (TABLE pending)
)
DELETE FROM {inbox} WHERE consumer = %(old)s AND event_id IN (TABLE pending)

-- name: rename_drop_repeated
-- Delete the new name's dead letters, parked events and jobs of events that the old name has claimed.
-- If topics and types are given, only those of these pairs are deleted.
WITH letters AS (
    DELETE FROM {dead_letter} AS letter USING {inbox} AS former
    WHERE letter.consumer = %(new)s AND former.consumer = %(old)s AND former.event_id = letter.event_id
      AND (%(types)s::text[] IS NULL OR (topic, event_type) IN (SELECT * FROM unnest(%(topics)s::text[], %(types)s::text[])))
)
DELETE FROM {job} AS job USING {inbox} AS former
WHERE job.consumer IN (%(new)s, %(new_parked)s) AND former.consumer = %(old)s AND former.event_id = job.event_id
  AND (%(types)s::text[] IS NULL OR (topic, event_type) IN (SELECT * FROM unnest(%(topics)s::text[], %(types)s::text[])))

-- name: rename_drop_superseded
-- Delete the old name's rows for events that the new name has applied.
WITH applied AS (
    DELETE FROM {inbox} AS former USING {inbox} AS later
    WHERE former.consumer = %(old)s AND later.consumer = %(new)s AND later.event_id = former.event_id
      AND later.discarded_at IS NULL
      AND NOT EXISTS (SELECT FROM {dead_letter} WHERE consumer = %(new)s AND event_id = later.event_id)
      AND NOT EXISTS (
          SELECT FROM {job} WHERE consumer IN (%(new)s, %(new_parked)s) AND event_id = later.event_id AND state <> 'done'
      )
    RETURNING former.event_id
), letters AS (
    DELETE FROM {dead_letter} WHERE consumer = %(old)s AND event_id IN (TABLE applied)
)
DELETE FROM {job} WHERE consumer IN (%(old)s, %(old_parked)s) AND event_id IN (TABLE applied)

-- name: rename_find_running
-- Find a name under which a process is running: its session holds the lock of its row.
SELECT consumer FROM {member}
WHERE CASE WHEN consumer IN (%(old)s, %(new)s) THEN NOT pg_try_advisory_xact_lock(hashtextextended(member::text, 0)) END
LIMIT 1

-- name: rename_groups
-- Move the old name's groups to the new name, and change the id of the replaced group.
UPDATE {group}
SET consumer = %(new)s, former_names = %(former_names)s::text[],
    group_id = CASE WHEN (consumer, cluster_id, group_id) = (%(old)s, %(cluster)s, %(old_group)s) THEN %(new_group)s ELSE group_id END
WHERE consumer IN (%(old)s, %(new)s)

-- name: rename_lift_time_limits
-- Let this transaction read and write a large inbox, and wait for Kafka, whatever the role's settings are.
SELECT set_config('statement_timeout', '0', true), set_config('idle_in_transaction_session_timeout', '5min', true)

-- name: rename_positions
-- Move the old name's positions along with its groups. Where the new name has a position already, that one is kept.
WITH moved AS (
    DELETE FROM {position} WHERE consumer = %(old)s RETURNING *
)
INSERT INTO {position} (consumer, cluster_id, group_id, topic, partition, topic_id, "offset", leader_epoch, owed, revision)
SELECT %(new)s, cluster_id, CASE WHEN (cluster_id, group_id) = (%(cluster)s, %(old_group)s) THEN %(new_group)s ELSE group_id END,
       topic, partition, topic_id, "offset", leader_epoch, owed, revision + 1
FROM moved
ON CONFLICT DO NOTHING

-- name: rename_rows
-- Give the old name's rows to the new name.
WITH letters AS (
    UPDATE {dead_letter} SET consumer = %(new)s WHERE consumer = %(old)s
), jobs AS (
    UPDATE {job} SET consumer = CASE WHEN consumer = %(old)s THEN %(new)s ELSE %(new_parked)s END
    WHERE consumer IN (%(old)s, %(old_parked)s)
), members AS (
    UPDATE {member} SET consumer = %(new)s WHERE consumer = %(old)s
), attempts AS (
    UPDATE {attempt} SET consumer = %(new)s WHERE consumer = %(old)s
)
UPDATE {inbox} SET consumer = %(new)s WHERE consumer = %(old)s

-- name: rename_sort_again
-- Mark the queues of both names for sorting, because a queue may have lost its head, or two queues may be merged.
UPDATE {job} SET state = 'new', worker = NULL
WHERE consumer IN (%(old)s, %(old_parked)s, %(new)s, %(new_parked)s)
  AND queue IS NOT NULL AND state IN ('waiting', 'ready', 'later', 'leased')

-- name: rename_split_claims
-- Copy the old name's ids to the new name, except those of events that are not taken over.
-- The id of an unfinished event only belongs to the name that has the event.
WITH unfinished AS (
    SELECT event_id, consumer, topic, event_type FROM {dead_letter} WHERE consumer IN (%(old)s, %(new)s)
    UNION ALL
    SELECT event_id, consumer, topic, event_type FROM {job}
    WHERE consumer IN (%(old)s, %(old_parked)s, %(new)s, %(new_parked)s) AND state <> 'done'
), moved AS (
    DELETE FROM {inbox}
    WHERE consumer = %(old)s AND event_id IN (
        SELECT event_id FROM unfinished
        WHERE consumer IN (%(new)s, %(new_parked)s) AND (topic, event_type) IN (SELECT * FROM unnest(%(topics)s::text[], %(types)s::text[]))
    )
)
INSERT INTO {inbox} (event_id, consumer, received_at, discarded_at)
SELECT event_id, %(new)s, received_at, discarded_at
FROM {inbox} AS claim
WHERE consumer = %(old)s
  AND NOT EXISTS (SELECT FROM unfinished WHERE event_id = claim.event_id AND consumer IN (%(old)s, %(old_parked)s))
  AND NOT EXISTS (SELECT FROM unnest(%(others)s::uuid[]) AS other (event_id) WHERE other.event_id = claim.event_id)
ON CONFLICT DO NOTHING

-- name: rename_split_rows
-- Give the new name the old name's dead letters, parked events and unfinished jobs of these pairs of topic and type.
-- A job that a dead worker has leased is released, because that worker stays with the old name.
WITH letters AS (
    UPDATE {dead_letter} SET consumer = %(new)s
    WHERE consumer = %(old)s AND (topic, event_type) IN (SELECT * FROM unnest(%(topics)s::text[], %(types)s::text[]))
)
UPDATE {job}
SET consumer = CASE WHEN consumer = %(old)s THEN %(new)s ELSE %(new_parked)s END,
    state = CASE state WHEN 'leased' THEN 'ready' ELSE state END, worker = NULL
WHERE consumer IN (%(old)s, %(old_parked)s) AND state <> 'done'
  AND (topic, event_type) IN (SELECT * FROM unnest(%(topics)s::text[], %(types)s::text[]))

-- name: rename_workers
-- Give the old name's dead workers to the new name, whose workers take their jobs back.
UPDATE {worker} SET consumer = %(new)s WHERE consumer = %(old)s

-- name: write_history
-- Store the history of a consumer's handlers.
UPDATE {group} SET handler_history = %(history)s, history = NULL, format = %(format)s WHERE consumer = %(consumer)s
