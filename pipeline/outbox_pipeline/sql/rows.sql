-- Reading rows for audit, trace and replay, and pruning them.

-- name: ids_find
-- Read which of the given ids are in the outbox.
SELECT {id} FROM {table} WHERE {id} = ANY (%(ids)s::{id_type}[])

-- name: ids_find_packed
-- Look up ids by their packed 16-byte form, and return the text of each. Reads the whole table.
SELECT {packed_id} AS packed, {id}::text AS text FROM {table} WHERE {packed_id} = ANY (%(ids)s::bytea[])

-- name: ids_find_types
-- Read the event types of the rows with the given ids.
SELECT {id}, {event_type}::text FROM {table} WHERE {id} = ANY (%(ids)s::{id_type}[])

-- name: ids_read_pages
-- Read the number of pages of a table's largest partition. Run it first in the transaction, so that these pages hold every row that the snapshot can see.
SELECT
    ceil(
        greatest(
            pg_relation_size(%(name)s::regclass),
            (SELECT max(pg_relation_size(relid)) FROM pg_partition_tree(%(name)s::regclass) WHERE isleaf)
        )::numeric / current_setting('block_size')::integer
    )::integer AS pages

-- name: ids_read_rows
-- Read the event ids in a range of pages, grouped by their last byte. Optional filters: event types, earliest time.
SELECT get_byte({packed_id}, 15) & 127 AS bucket, string_agg({packed_id}, ''::bytea) AS packed
FROM {table}
WHERE ctid >= %(from_row)s::tid AND ctid < %(to_row)s::tid
    AND (%(since)s::timestamptz IS NULL OR {occurred_at} >= %(since)s::timestamptz)
    AND (cardinality(%(types)s::text[]) = 0 OR {event_type} = ANY (%(types)s::text[]))
GROUP BY 1

-- name: prefer_indexes
-- Avoid sequential scans in this transaction. JIT is turned off too, because the cost penalty for such scans would trigger it.
SELECT set_config('enable_seqscan', 'off', true), set_config('jit', 'off', true)

-- name: prune_count
-- Count the rows in a range of pages that are older than a time, and how many of them may be deleted. Here and below, IS TRUE keeps the planner from reading all old rows through an index.
SELECT count(*) AS old, count(*) FILTER (WHERE {deletable}) AS deletable
FROM {table}
WHERE ctid >= %(from_row)s::tid AND ctid < %(to_row)s::tid AND ({moment} < %(before)s) IS TRUE

-- name: prune_count_positions
-- Count the rows that have one of the given positions.
SELECT count(*) FROM {table}
WHERE {position} BETWEEN %(first)s::bigint AND %(last)s::bigint AND {position}::bigint <@ %(only)s::int8multirange

-- name: prune_delete
-- Delete the old rows that may be deleted from a range of pages, and return their number and their total size in bytes.
WITH gone AS (
    DELETE FROM {table} AS o
    WHERE ctid >= %(from_row)s::tid AND ctid < %(to_row)s::tid AND ({moment} < %(before)s) IS TRUE AND ({deletable})
    RETURNING pg_column_size(o.*) AS bytes
)
SELECT count(*) AS rows, coalesce(sum(bytes), 0)::bigint AS bytes FROM gone

-- name: prune_drop_partition
-- Drop a partition whose rows have all been delivered. Holds ACCESS EXCLUSIVE on the outbox briefly.
DROP TABLE {partition}

-- name: prune_find_row
-- Return a row if a partition is not empty.
SELECT FROM {partition} LIMIT 1

-- name: prune_lock_empty_partition
-- Lock out sessions that use a partition directly. It does not wait, because the outbox is locked already.
LOCK TABLE {partition} IN ACCESS EXCLUSIVE MODE NOWAIT

-- name: prune_lock_parent
-- Take the lock that dropping a partition needs. The relay also locks the outbox before its partitions, so the reverse order would deadlock.
LOCK TABLE ONLY {table} IN ACCESS EXCLUSIVE MODE

-- name: prune_lock_partition
-- Block writes to a partition that is about to be dropped. Readers are not blocked, because they hold a lock on the parent, which the DROP needs.
LOCK TABLE {partition} IN SHARE MODE

-- name: prune_read_clock
-- Read the time of the server.
SELECT now()

-- name: prune_read_old_pages
-- Read the first page of each range of pages that has rows older than a time. Reads the whole table unless the time has an index.
SELECT DISTINCT (ctid::text::point)[0]::bigint / %(pages)s::integer * %(pages)s::integer AS page
FROM {table}
WHERE {moment} < %(before)s
ORDER BY 1

-- name: prune_read_partitions
-- Read the daily partitions of a table, each with the end of its day and its size; the default partition has no day.
SELECT
    c.relname AS name,
    substring(pg_get_expr(c.relpartbound, c.oid) FROM 'TO \(''([^'']+)''\)')::timestamptz AS behind,
    pg_total_relation_size(c.oid) AS bytes
FROM pg_inherits AS i
JOIN pg_class AS c ON c.oid = i.inhrelid
WHERE i.inhparent = to_regclass(%(table)s)
ORDER BY 1

-- name: prune_read_span
-- Count the rows in a range of pages that are older than a time, and read the lowest and the highest of their numbers.
SELECT count(*), min({number})::bigint, max({number})::bigint
FROM {table}
WHERE ctid >= %(from_row)s::tid AND ctid < %(to_row)s::tid AND ({moment} < %(before)s) IS TRUE

-- name: replay_begin
-- Log the start of a replay.
INSERT INTO {replay_log} (reason, selection) VALUES (%(reason)s, %(selection)s) RETURNING id

-- name: replay_create_log
-- Create the log of replays: who, when, why and which events. Needs CREATE on the schema the first time.
CREATE TABLE IF NOT EXISTS {replay_log} (
    id bigint PRIMARY KEY GENERATED ALWAYS AS IDENTITY,
    started_at timestamptz NOT NULL DEFAULT now(),
    who text NOT NULL DEFAULT session_user,
    reason text NOT NULL,
    selection text NOT NULL,
    events bigint
)

-- name: replay_end
-- Log the number of events that a replay has published.
UPDATE {replay_log} SET events = %(events)s WHERE id = %(id)s

-- name: replay_find_unknown
-- Read which of the given ids have no row in a table.
SELECT outboxctl_id
FROM unnest(%(ids)s::text[]) AS given (outboxctl_id)
WHERE NOT EXISTS (SELECT FROM {table} WHERE {id} = outboxctl_id::{id_type})

-- name: replay_read_rows
-- Read the rows of a selection in the order of their positions, or of their times; reads the whole table unless ids are given.
SELECT
    id::text, aggregate_type, aggregate_id, event_type, event_version::text, {payload_on_the_wire} AS payload,
    occurred_at::text, traceparent, correlation_id, causation_id, headers::text{header_values}
FROM {rows} AS o
WHERE (%(ids)s::{id_type}[] IS NULL OR id = ANY (%(ids)s::{id_type}[]))
    AND (%(since)s::timestamptz IS NULL OR occurred_at >= %(since)s)
    AND (%(until)s::timestamptz IS NULL OR occurred_at < %(until)s::timestamptz)
    AND (%(aggregate_type)s::text IS NULL OR aggregate_type = %(aggregate_type)s)
    AND (%(aggregate_id)s::text IS NULL OR aggregate_id = %(aggregate_id)s)
ORDER BY CASE WHEN %(by_time)s THEN o.occurred_at END, o.position, o.occurred_at

-- name: replay_set_session
-- Set the output formats that Debezium uses.
SELECT set_config('TimeZone', 'UTC', false), set_config('DateStyle', 'ISO', false)

-- name: rows_by_contract_names
-- Read an outbox with custom columns under the contract's column names. `headers` is a JSON array with the text of each further column that the record needs.
SELECT
    {id} AS id, {aggregate_type} AS aggregate_type, {aggregate_id} AS aggregate_id, {event_type} AS event_type,
    NULL AS event_version, {payload} AS payload, {occurred_at} AS occurred_at, {position} AS position,
    NULL AS traceparent, NULL AS correlation_id, NULL AS causation_id,
    to_json(CAST(ARRAY[{texts}] AS text[])) AS headers
FROM {table}

-- name: read_first_uncompared
-- Read the lowest position that is not among those of a comparison.
SELECT {position} FROM {table} WHERE NOT {position}::bigint <@ %(compared)s::int8multirange ORDER BY {position} LIMIT 1

-- name: sample_aggregate_types
-- Read the aggregate types of a limited number of rows.
SELECT DISTINCT kind FROM (SELECT {aggregate_type}::text AS kind FROM {table} LIMIT %(rows)s) AS sample

-- name: set_iso_dates
-- Print dates in ISO style, the only one that psycopg can parse.
SELECT set_config('DateStyle', 'ISO', false)

-- name: snapshot_begin
-- Make every query of this transaction read from the same snapshot, which the first of them takes.
SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY

-- name: snapshot_export
-- Take a snapshot that other sessions can use for as long as this transaction stays open, and let it stay open.
SELECT pg_export_snapshot(), set_config('idle_in_transaction_session_timeout', '0', true)

-- name: snapshot_import
-- Give this transaction the snapshot of another one. It must not have run a query yet.
SET TRANSACTION SNAPSHOT {snapshot}

-- name: snapshot_lock
-- Keep tables and their partitions from being rewritten. Unlike a query, this takes no snapshot. Needs SELECT.
LOCK TABLE {tables} IN ACCESS SHARE MODE

-- name: snapshot_read_files
-- Read the current file number of the given tables and their partitions, or 0 for a partitioned table. These functions ignore the snapshot.
SELECT member.relid::oid, coalesce(pg_relation_filenode(member.relid), 0)
FROM unnest(%(tables)s::text[]) AS name,
    LATERAL (SELECT name::regclass AS relid UNION SELECT relid FROM pg_partition_tree(name::regclass)) AS member

-- name: trace_read_rows
-- Read the newest rows with an id, a key or a correlation id, and the transactions that wrote them; reads the whole table unless an id is given.
SELECT
    {id}::text, {aggregate_type}, {aggregate_id}, {event_type}::text, {occurred_at}, {position},
    o.xmin::text::bigint, {relayed_at}::timestamptz, {cause}::text, {correlation_id}::text, {causation_id}::text
FROM {table} AS o
WHERE (%(id)s::{id_type} IS NULL OR {id} = %(id)s::{id_type})
    AND (%(key)s::text IS NULL OR {aggregate_id} = %(key)s)
    AND (%(correlation)s::text IS NULL OR {correlation_id}::text = %(correlation)s OR {id} = %(first_id)s::{id_type})
    AND (%(aggregate_type)s::text IS NULL OR {aggregate_type} = %(aggregate_type)s)
    AND coalesce({occurred_at} >= %(since)s::timestamptz, true)
ORDER BY 6 DESC, 5 DESC
LIMIT %(limit)s
