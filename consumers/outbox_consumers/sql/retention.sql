-- The inbox's daily partitions, and forgetting old claims.

-- name: add_journal
-- Record in the journal what was deleted from the inbox.
INSERT INTO {journal} (action, before_id, detail, consumer) VALUES (%(action)s, %(before)s, %(detail)s, %(consumer)s)

-- name: create_inbox_day
-- Create the partition for one day's UUIDv7 ids, and move the ids of that day out of the default partition.
-- Does nothing if it exists. Otherwise it briefly locks the inbox. The role must own the inbox.
DO $inbox$ BEGIN
    IF NOT EXISTS (
        SELECT FROM pg_inherits WHERE inhparent = to_regclass({inbox_name}) AND inhrelid = to_regclass({partition_name})
    ) THEN
        LOCK TABLE ONLY {inbox} IN ACCESS EXCLUSIVE MODE;
        CREATE TABLE {partition} (LIKE {inbox} INCLUDING ALL);
        WITH taken AS (DELETE FROM {inbox} WHERE event_id >= {first} AND event_id < {behind} RETURNING *)
        INSERT INTO {partition} SELECT * FROM taken;
        ALTER TABLE {inbox} ATTACH PARTITION {partition} FOR VALUES FROM ({first}) TO ({behind});
    END IF;
EXCEPTION WHEN duplicate_table THEN NULL;  -- another session was first
END $inbox$

-- name: drop_inbox_day
-- Drop the partition of one day. Briefly locks the inbox. The role must own the inbox.
DROP TABLE {partition}

-- name: find_expired_ranges
-- Find the ranges of blocks in which a sample has rows that prune_inbox would delete. Returns their first blocks.
SELECT DISTINCT (ctid::text::point)[0]::bigint / %(blocks)s * %(blocks)s
FROM {inbox} {sample}
WHERE consumer = %(consumer)s AND received_at < %(before)s AND (event_id < %(first)s OR event_id >= %(behind)s)
ORDER BY 1

-- name: forget_ids
-- Delete the claims of these ids, or else of the UUIDv7 ids of a time range, so that the consumer handles their events again.
-- Other ids contain no time, although they may sort into the range. The version is the upper half of byte 6 (RFC 9562).
-- An event that still waits in a table keeps its claim: it would be handled from there and again from Kafka.
-- A consumer that sends webhooks will queue the deliveries again, so its events no longer count as discarded either.
-- Returns the number of claims.
WITH forgotten AS (
    DELETE FROM {inbox} AS claim
    WHERE consumer = %(consumer)s AND event_id >= %(first)s AND event_id < %(behind)s
      AND CASE WHEN %(ids)s::uuid[] IS NULL THEN get_byte(uuid_send(event_id), 6) >> 4 = 7 ELSE event_id = ANY(%(ids)s) END
      AND NOT EXISTS (SELECT FROM {dead_letter} WHERE consumer = %(consumer)s AND event_id = claim.event_id)
      AND NOT EXISTS (
          SELECT FROM {job} WHERE consumer IN (%(consumer)s, %(parked)s) AND event_id = claim.event_id AND state <> 'done'
      )
    RETURNING event_id
), discarded_webhooks AS (
    DELETE FROM {inbox}
    WHERE consumer = %(webhooks)s AND event_id = ANY(ARRAY(TABLE forgotten))
      AND EXISTS (SELECT FROM {group} WHERE consumer = %(consumer)s AND handlers -> '*' ->> 'path' = %(webhooks)s)
)
SELECT count(*) FROM forgotten

-- name: list_inbox_partitions
-- List the partitions of the inbox with their bounds, size in bytes and estimated rows.
SELECT c.relname AS name, pg_get_expr(c.relpartbound, c.oid) AS bounds,
       pg_total_relation_size(c.oid) AS bytes, GREATEST(c.reltuples, 0)::bigint AS rows
FROM pg_inherits AS i
JOIN pg_class AS c ON c.oid = i.inhrelid
WHERE i.inhparent = to_regclass(%(inbox)s)
ORDER BY 1

-- name: lock_inbox
-- Make claims wait until the transaction ends. Creating a partition takes the same lock.
LOCK TABLE ONLY {inbox} IN ACCESS EXCLUSIVE MODE

-- name: lock_inbox_day
-- Make the claims of one day's ids wait until the transaction ends. Readers do not wait. The role must own the inbox.
LOCK TABLE {partition} IN SHARE MODE

-- name: lock_maintenance
-- Try to take the inbox's maintenance lock for this transaction, and limit the wait for other locks.
SELECT pg_try_advisory_xact_lock(hashtextextended(to_regclass(%(inbox)s)::oid::text, 7239016555)),
       set_config('lock_timeout', %(lock_timeout)s, true)

-- name: prefer_block_ranges
-- Keep prune_inbox from using the primary key, which could scan all expired ids for each range of blocks.
SELECT set_config('enable_indexscan', 'off', true), set_config('enable_bitmapscan', 'off', true)

-- name: prune_inbox
-- Delete a consumer's expired rows in a range of blocks, except for the ids between `first` and `behind`.
-- Returns their number, the newest UUIDv7 among them, and when the last of the other ids was received.
-- An id with a time in the future counts as another id.
WITH pruned AS (
    DELETE FROM {inbox}
    WHERE ctid >= %(first_tid)s::tid AND ctid < %(behind_tid)s::tid
      AND consumer = %(consumer)s AND received_at < %(before)s AND (event_id < %(first)s OR event_id >= %(behind)s)
    RETURNING event_id, received_at, event_id < %(first)s AND get_byte(uuid_send(event_id), 6) >> 4 = 7 AS has_time
)
SELECT
    (SELECT count(*) FROM pruned),
    (SELECT event_id FROM pruned WHERE has_time ORDER BY event_id DESC LIMIT 1),
    (SELECT extract(epoch FROM max(received_at))::float8 FROM pruned WHERE NOT has_time)

-- name: read_forgotten
-- Return the latest entries of the journal about events that were forgotten on request.
SELECT at, by, detail FROM {journal} WHERE action = 'forgotten' ORDER BY at DESC LIMIT 5

-- name: read_kept_claims
-- Read up to `limit` rows of a partition that are unexpired or belong to other consumers.
-- The result has the form that restore_claims takes.
SELECT count(*) AS count,
       array_agg(event_id)::text AS ids, array_agg(consumer)::text AS consumers, json_agg(received_at)::text AS times,
       json_agg(discarded_at)::text AS discards
FROM (SELECT * FROM {partition} WHERE consumer <> ALL(%(consumers)s) OR received_at >= %(before)s LIMIT %(limit)s) AS kept

-- name: read_maintenance_facts
-- Read the time, whether this role may change the inbox's partitions, and whether a sample has a consumer's row of some age.
SELECT extract(epoch FROM now())::float8 AS now,
       (SELECT relkind = 'p' AND pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE')
        FROM pg_class WHERE oid = to_regclass(%(inbox)s)) AS owner,
       EXISTS (SELECT FROM {inbox} {sample} WHERE consumer = %(consumer)s AND received_at < now() - %(age)s::interval)
           AS has_old_rows

-- name: read_topics_of_consumer
-- List the topics that any group of a consumer has read, with the ids of their clusters.
SELECT DISTINCT cluster_id, jsonb_object_keys(starts) FROM {group} WHERE consumer = %(consumer)s

-- name: read_window
-- Read the UUIDv7 below which the inbox may have forgotten ids of a consumer, or of any if that is NULL.
-- An entry without a consumer applies to all.
SELECT uuid_send(before_id) FROM {journal}
WHERE action = 'dropped' AND (consumer = %(consumer)s) IS NOT FALSE
ORDER BY before_id DESC LIMIT 1

-- name: renew_claims
-- Set received_at to now for the claims of dead letters and unfinished jobs, because they are not applied yet.
-- Each condition on the state matches an index, so done jobs are not read.
UPDATE {inbox} SET received_at = now()
WHERE consumer = %(consumer)s AND received_at < now() - interval '12 hours' AND event_id = ANY(ARRAY(
    SELECT event_id FROM {dead_letter} WHERE consumer = %(consumer)s
    UNION ALL
    SELECT event_id FROM {job}
    WHERE state IN ('new', 'waiting') OR state = 'ready' OR state = 'later' OR state = 'leased' OR state = 'dead'
))

-- name: restore_claims
-- Insert rows into the inbox again after their partition has changed. The times are JSON, which DateStyle does not affect.
INSERT INTO {inbox} (event_id, consumer, received_at, discarded_at)
SELECT id, consumer, received::timestamptz, discarded::timestamptz
FROM ROWS FROM (
    unnest(%(ids)s::uuid[]), unnest(%(consumers)s::text[]), json_array_elements_text(%(times)s::json),
    json_array_elements_text(%(discards)s::json)
) AS claims (id, consumer, received, discarded)
