-- Record and change the publisher of the outbox.

-- name: cutover_advance_slot
-- Advance an idle slot past the transactions whose rows are published by other means.
SELECT pg_replication_slot_advance(%(slot)s, %(lsn)s::pg_lsn)

-- name: cutover_flush_log
-- Flush the WAL. A commit flushes only after a change, so create and delete an empty large object. That is invisible to slot readers and needs no privilege.
SELECT set_config('synchronous_commit', 'local', true), lo_unlink(lo_create(0))

-- name: cutover_lock_outbox
-- Wait until all transactions that have written into the outbox have ended, and block new writers.
LOCK TABLE {table} IN SHARE MODE

-- name: cutover_peek_messages
-- Read the Relation and Insert messages that an idle slot holds for a table and its partitions, without consuming them. Needs REPLICATION.
WITH outbox AS (
    SELECT c.oid
    FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = %(schema)s AND c.relname = %(table)s
),
tree AS (
    SELECT oid FROM outbox
    UNION
    SELECT CAST(p.relid AS oid) FROM outbox, pg_partition_tree(outbox.oid) AS p
)
SELECT m.data
FROM pg_logical_slot_peek_binary_changes(
    %(slot)s, NULL, NULL, 'proto_version', '1', 'publication_names', %(publication)s
) AS m
WHERE get_byte(m.data, 0) IN (ascii('R'), ascii('I'))
    AND substring(m.data FROM 2 FOR 4) = ANY (ARRAY(SELECT oidsend(oid) FROM tree))

-- name: cutover_read_highest_position
-- Read the highest position above a lower bound, or NULL if there is none. Without a bound, this scans the whole table unless the position is its key.
SELECT max({position}) FROM {table} WHERE %(after)s::bigint IS NULL OR {position} > %(after)s::bigint

-- name: cutover_read_last_sequence_value
-- Read the last value of a column's sequence. Returns no row if it has none, or if this role may not read it.
SELECT pg_sequence_last_value(sequence)
FROM to_regclass(pg_get_serial_sequence(%(table)s, %(column)s)) AS sequence
WHERE has_sequence_privilege(sequence, 'SELECT, USAGE')

-- name: cutover_read_log_end
-- Read the end of the write-ahead log.
SELECT pg_current_wal_insert_lsn()::text

-- name: cutover_read_writers
-- Read the open and the prepared transactions that write to a table or its partitions, or have written anywhere on the server, oldest first. Takes no lock.
WITH RECURSIVE tree AS (
    SELECT CAST(to_regclass(%(table)s) AS oid) AS oid
    UNION
    SELECT i.inhrelid FROM pg_inherits AS i JOIN tree AS t ON i.inhparent = t.oid
),
writer AS (
    SELECT
        l.virtualtransaction, l.pid,
        array_agg(CAST(l.transactionid AS text)) FILTER (WHERE l.locktype = 'transactionid') AS xids
    FROM pg_locks AS l
    WHERE l.granted AND l.pid IS DISTINCT FROM pg_backend_pid() AND (
        (l.locktype = 'transactionid' AND l.mode = 'ExclusiveLock')
        OR (
            l.locktype = 'relation' AND l.mode = 'RowExclusiveLock' AND l.relation IN (SELECT oid FROM tree)
            AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
        )
    )
    GROUP BY l.virtualtransaction, l.pid
    HAVING %(whole_server)s OR bool_or(l.locktype = 'relation')
)
SELECT
    array_append(w.xids, w.virtualtransaction) AS keys,
    w.pid,
    p.gid,
    CAST(coalesce(a.usename, p.owner) AS text) AS "user",
    a.application_name AS application,
    CAST(extract(epoch FROM clock_timestamp() - coalesce(a.xact_start, p.prepared)) AS float8) AS seconds
FROM writer AS w
LEFT JOIN pg_stat_activity AS a ON a.pid = w.pid
LEFT JOIN pg_prepared_xacts AS p ON w.pid IS NULL AND CAST(p.transaction AS text) = ANY (w.xids)
WHERE a.backend_type IS DISTINCT FROM 'autovacuum worker'
ORDER BY seconds DESC NULLS LAST

-- name: publisher_create_table
-- Create the one-row table that stores the last publisher of the outbox. Needs CREATE on the schema the first time.
CREATE TABLE IF NOT EXISTS {publisher} (
    only_row boolean NOT NULL PRIMARY KEY DEFAULT true CHECK (only_row),
    publisher text NOT NULL CHECK (publisher IN ('cdc', 'relay')),
    why text NOT NULL,
    since timestamptz NOT NULL DEFAULT now()
)

-- name: publisher_outbox_is_empty
-- Read whether an outbox has no rows.
SELECT NOT EXISTS (SELECT FROM {table}) AS empty

-- name: publisher_read
-- Read the stored publisher of the outbox, the reason, and when it was stored, in epoch seconds.
SELECT publisher, why, extract(epoch FROM since)::float8 FROM {publisher}

-- name: publisher_write
-- Store which publisher the outbox has. The relay is not stored as the publisher while the connector's slot exists.
INSERT INTO {publisher} (publisher, why)
SELECT %(publisher)s, %(why)s
WHERE %(publisher)s = 'cdc' OR NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name ~ ('^' || %(slot)s || '(_[0-9]+of[0-9]+)?$'))
ON CONFLICT (only_row) DO UPDATE SET publisher = excluded.publisher, why = excluded.why, since = now()

-- name: switch_allow_relay_start
-- Let relay workers start again.
SELECT pg_advisory_unlock(hashtext(%(lock)s), 0) AS opened

-- name: switch_archive
-- Move rows that the connector has published to the history, in one statement.
WITH gone AS (
    DELETE FROM {table} WHERE {id} = ANY (%(ids)s::{id_type}[]) RETURNING *
)
INSERT INTO {history} ({columns})
SELECT {columns} FROM gone

-- name: switch_block_relay_start
-- Block the start of relay workers; fails while one runs.
SELECT pg_try_advisory_lock(hashtext(%(lock)s), 0) AS closed

-- name: switch_count_left
-- Count the rows up to a position.
SELECT count(*) FROM {rows} AS o WHERE position <= %(until)s

-- name: switch_end_workers
-- End the sessions of the relay's workers, found by the advisory lock that each of them holds. Needs the same role, or pg_signal_backend.
SELECT count(pg_terminate_backend(pid))
FROM pg_locks
WHERE locktype = 'advisory' AND objsubid = 2 AND objid = 0 AND pid <> pg_backend_pid()
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND classid::bigint = (hashtext(%(lock)s)::bigint & 4294967295)

-- name: switch_find_protected_worker
-- Read the role of a relay worker that the current role may not terminate, by the rules of pg_terminate_backend.
SELECT worker.rolname, worker.rolsuper, quote_ident(current_user)
FROM pg_locks
JOIN pg_stat_activity USING (pid)
JOIN pg_roles AS worker ON worker.oid = usesysid
WHERE locktype = 'advisory' AND objsubid = 2 AND objid = 0 AND pid <> pg_backend_pid()
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND classid::bigint = (hashtext(%(lock)s)::bigint & 4294967295)
    AND NOT CASE
        WHEN worker.rolsuper THEN current_setting('is_superuser')::boolean
        ELSE pg_has_role(worker.oid, 'USAGE') OR pg_has_role('pg_signal_backend', 'USAGE')
    END
ORDER BY worker.rolsuper DESC
LIMIT 1

-- name: switch_read_cutover
-- Read the cutover position, up to which the relay publishes; NULL when no switch is running.
SELECT until_position FROM {settings}

-- name: switch_read_ids_among
-- Read which of the given ids belong to rows up to a position.
SELECT {id} FROM {table} WHERE {id} = ANY (%(ids)s::{id_type}[]) AND {position} <= %(until)s::bigint

-- name: switch_read_ids_until
-- Read a limited number of ids of the rows up to a position.
SELECT {id} FROM {table} WHERE {position} <= %(until)s::bigint LIMIT %(limit)s

-- name: switch_read_positions
-- Read the positions of all rows in the outbox, at most 65,536 in each result row. The relay's index has them.
SELECT array_agg({position}) FROM {table} WHERE {position} IS NOT NULL GROUP BY {position}::bigint >> 16

-- name: switch_set_index_scan
-- Force index scans in this transaction. The table keeps the pages of deleted rows, and a sequential scan would read them all.
SELECT set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true), set_config('jit', 'off', true)

-- name: switch_vacuum
-- Clear away the rows that were moved, and update indexes and statistics. Blocks no writer; does nothing unless the role owns the tables.
VACUUM (ANALYZE, INDEX_CLEANUP on, TRUNCATE off) {history}, {table}

-- name: switch_write_cutover
-- Store the cutover position, up to which the relay publishes.
UPDATE {settings} SET until_position = %(until)s

-- name: take_over_count
-- Count the rows for which a condition is true, false (only up to a position) and NULL, and read the highest position.
-- `inverted` is true if a published row comes after all unpublished rows.
SELECT
    count(*) FILTER (WHERE published) AS published,
    count(*) FILTER (WHERE NOT published AND position <= %(last)s) AS pending,
    count(*) FILTER (WHERE published IS NULL) AS unknown,
    coalesce(max(position), 0) AS last,
    coalesce(max(position) FILTER (WHERE NOT published) < max(position) FILTER (WHERE published), false) AS inverted
FROM (
    SELECT {position} AS position, (
        {condition}
    ) AS published
    FROM {table}
) AS judged

-- name: take_over_create_legacy
-- Create the table that keeps the rows which the application's own poller has published. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {legacy} (LIKE {table})

-- name: take_over_create_legacy_identity
-- Give the legacy table, which has no primary key, a replica identity. Otherwise DELETE fails on it if a publication FOR ALL TABLES exists.
ALTER TABLE {legacy} REPLICA IDENTITY FULL

-- name: take_over_forget
-- Delete the stored publisher, so that the user must again specify which rows are published before the relay starts.
DELETE FROM {publisher}

-- name: take_over_move_back
-- Move the rows that were set aside as published back into the outbox.
WITH back AS (DELETE FROM {legacy} RETURNING *)
INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM back

-- name: take_over_read_ids
-- Read the ids of the rows up to a position that meet a condition.
SELECT {id} FROM {table}
WHERE {position} <= %(last)s AND (
    {condition}
)
