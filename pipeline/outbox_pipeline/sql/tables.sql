-- The outbox table, its constraints, indexes and partitions.

-- name: add_dotted_types_check
-- Reject new rows whose aggregate type has a dot and is not listed, or is a listed type with '_' for its dots. Takes an ACCESS EXCLUSIVE lock for a moment; existing rows are not read.
ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {check}, ADD CONSTRAINT {check} CHECK (
    aggregate_type = ANY ({dotted}::text[])
    OR (strpos(aggregate_type, '.') = 0 AND aggregate_type <> ALL ({underscored}::text[]))
) NOT VALID

-- name: add_header_check
-- Reject new rows with a value that is too large for a header. Takes an ACCESS EXCLUSIVE lock for a moment; existing rows are not read.
ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {check},
    ADD CONSTRAINT {check} CHECK (octet_length({column}::text) <= {limit}) NOT VALID

-- name: add_header_column_beside
-- Add a header column to a table into which the relay moves rows, if that table exists.
ALTER TABLE IF EXISTS {table} ADD COLUMN IF NOT EXISTS {column} text

-- name: add_outbox_column
-- Add the column of an optional header. Takes an ACCESS EXCLUSIVE lock for a moment; existing rows are not read. Needs ownership.
ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {column} {type} DEFAULT {default}

-- name: add_position
-- Add the column that orders the rows. Rewrites the table under an ACCESS EXCLUSIVE lock: readers and writers wait until it is done.
DO {quote} BEGIN
    ALTER TABLE {table} ADD COLUMN position bigint NOT NULL DEFAULT 0;
    ALTER TABLE {table} ALTER position DROP DEFAULT, ALTER position ADD GENERATED ALWAYS AS IDENTITY;
    IF EXISTS (
        SELECT FROM pg_inherits JOIN pg_attribute ON attrelid = inhrelid
        WHERE inhparent = {name}::regclass AND attname = 'position' AND attidentity = ''
    ) THEN
        RAISE 'child tables cannot share an identity column, except partitions on PostgreSQL 17 or later';
    END IF;

    -- A new row is stored wherever there is room, so sort by time, transaction and statement first, and by location last.
    -- Rows with the same microsecond belong to one transaction, even if savepoints have given them different xmins.
    CREATE TEMPORARY TABLE outboxctl_positions AS
    SELECT tableoid AS relation, ctid AS location, row_number() OVER (
        ORDER BY
            {occurred_at} NULLS FIRST,
            CASE WHEN {occurred_at} > date_trunc('milliseconds', {occurred_at}) THEN 0 ELSE age(xmin) END DESC,
            cmin::text::bigint,
            ctid
    ) AS position
    FROM {table};
    CREATE UNIQUE INDEX ON pg_temp.outboxctl_positions (relation, location);
    CREATE FUNCTION pg_temp.outboxctl_position(oid, tid) RETURNS bigint LANGUAGE sql STABLE
    RETURN (SELECT position FROM pg_temp.outboxctl_positions WHERE relation = $1 AND location = $2);

    -- Unlike an UPDATE, a rewrite fires no trigger and sends nothing to the connector.
    ALTER TABLE {table} ALTER position TYPE bigint USING pg_temp.outboxctl_position(tableoid, ctid);
    PERFORM setval(pg_get_serial_sequence({name}, 'position'), max(position)) FROM pg_temp.outboxctl_positions;
    DROP FUNCTION pg_temp.outboxctl_position(oid, tid);
    DROP TABLE pg_temp.outboxctl_positions;
END {quote}

-- name: add_size_check
-- Reject new rows with a value that is too large for a record. Takes an ACCESS EXCLUSIVE lock for a moment; existing rows are not read.
ALTER TABLE {table} ADD CONSTRAINT {check} CHECK (octet_length({column}::{type}) <= {limit}) NOT VALID

-- name: add_topic_check
-- Reject new rows whose aggregate type cannot name a topic. Takes an ACCESS EXCLUSIVE lock for a moment; existing rows are not read.
ALTER TABLE {table} ADD CONSTRAINT {check} CHECK (
    {column} IS NOT NULL AND {column}::text ~ {aggregate_type_pattern} AND length({column}::text) <= {limit}
    AND {column}::text NOT IN ('.', '..')
) NOT VALID

-- name: attach_index
-- Make the index of a partition a part of the partitioned table's index. Briefly blocks writes to the partition.
ALTER INDEX {parent} ATTACH PARTITION {index}

-- name: create_copy_trigger
-- Add a row trigger that never fires: it turns off multi-inserts, so that rows written by COPY get distinct LSNs (Debezium dbz#1554). Takes a SHARE ROW EXCLUSIVE lock for a moment.
CREATE TRIGGER keep_copy_rows_apart BEFORE INSERT ON {table}
    FOR EACH ROW WHEN (false) EXECUTE FUNCTION pg_catalog.suppress_redundant_updates_trigger()

-- name: create_index
-- Create an index on an empty table and its partitions. Blocks writes while it is built.
CREATE INDEX {index} ON {table} {key}

-- name: create_index_concurrently
-- Create an index while the table is written. Waits for older transactions; leaves an invalid index if it is interrupted.
CREATE INDEX CONCURRENTLY {index} ON {table} {key}

-- name: create_outbox
-- Create the outbox table; its CHECK constraints refuse rows that Kafka could not store. Needs CREATE on the schema.
CREATE TABLE {table} (
    id uuid NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    event_version integer NOT NULL,
    payload {payload_type},
    occurred_at timestamptz NOT NULL,
    position bigint NOT NULL GENERATED ALWAYS AS IDENTITY,
    traceparent text DEFAULT '',
    correlation_id text DEFAULT '',
    causation_id text DEFAULT '',
    headers jsonb DEFAULT '{{}}',
    PRIMARY KEY ({primary_key}),
    CONSTRAINT aggregate_type_fits_a_topic CHECK (
        aggregate_type ~ {aggregate_type_pattern}
        AND length(aggregate_type) <= {max_aggregate_type}
        AND aggregate_type <> '.'
        AND aggregate_type <> '..'
    ),
    CONSTRAINT aggregate_id_fits_a_key CHECK (
        aggregate_id <> '' AND octet_length(aggregate_id) <= {max_aggregate_id}
    ),
    CONSTRAINT event_type_fits_a_header CHECK (
        event_type <> '' AND octet_length(event_type) <= {max_event_type}
    ),
    CONSTRAINT traceparent_fits_a_header CHECK (octet_length(traceparent) <= {max_trace_text}),
    CONSTRAINT correlation_id_fits_a_header CHECK (octet_length(correlation_id) <= {max_trace_text}),
    CONSTRAINT causation_id_fits_a_header CHECK (octet_length(causation_id) <= {max_trace_text}),
    CONSTRAINT headers_fit_a_header CHECK (octet_length(headers::text) <= {max_headers_bytes}),
    CONSTRAINT payload_fits_a_record CHECK (octet_length({payload_on_the_wire}) <= {max_payload_bytes})
)
{partition_by}

-- name: create_outbox_default_partition
-- Create the default partition, for rows of days without a partition of their own, so that no write fails.
CREATE TABLE {partition} PARTITION OF {table} DEFAULT

-- name: create_outbox_partition
-- Create the partition of one day. Fails while the default partition holds rows of that day.
CREATE TABLE {partition} PARTITION OF {table} FOR VALUES FROM ({first}) TO ({behind})

-- name: create_partitioned_index
-- Declare the index of a partitioned table without building anything. It is invalid until every partition has one attached.
CREATE INDEX {index} ON ONLY {table} {key}

-- name: create_schema
-- Create the schema of the outbox table. Needs CREATE on the database.
CREATE SCHEMA {schema}

-- name: drop_index_concurrently
-- Drop the invalid index that an interrupted build has left, while the table is written.
DROP INDEX CONCURRENTLY {index}

-- name: drop_outbox
-- Drop the outbox or one of its auxiliary tables, with all rows. Needs ownership of the table.
DROP TABLE {table}

-- name: empty_tables
-- Remove all rows of these tables.
TRUNCATE {tables}

-- name: enable_row_trigger
-- Enable a disabled trigger. Holds SHARE ROW EXCLUSIVE briefly; needs ownership of the table.
ALTER TABLE {table} ENABLE TRIGGER {trigger}

-- name: estimate_row_count
-- Estimate the rows of a table and its descendants from the catalogs. Needs no privilege, and does not wait for a rewrite.
WITH RECURSIVE tree AS (
    SELECT c.oid
    FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = %(schema)s AND c.relname = %(name)s
    UNION
    SELECT i.inhrelid FROM pg_inherits AS i JOIN tree AS t ON i.inhparent = t.oid
),
sized AS (
    SELECT
        c.reltuples, c.relpages,
        pg_stat_get_live_tuples(c.oid) AS live, pg_stat_get_tuples_inserted(c.oid) AS inserted,
        CASE
            WHEN c.oid IN (SELECT relation FROM pg_locks WHERE mode = 'AccessExclusiveLock') THEN c.relpages
            ELSE pg_relation_size(c.oid) / current_setting('block_size')::integer
        END AS pages
    FROM tree
    JOIN pg_class AS c USING (oid)
    WHERE c.relkind = 'r'
)
SELECT coalesce(sum(
    CASE
        WHEN relpages > 0 AND reltuples >= 0 THEN greatest(reltuples / relpages * pages, live)
        -- Without an ANALYZE there is only the counter, unless it was reset. Then a row is taken to have 200 bytes.
        WHEN inserted >= pages THEN live
        ELSE pages * current_setting('block_size')::integer / 200
    END
), 0)::bigint AS rows
FROM sized

-- name: list_tables
-- List the tables of the database that a connector could capture, without system tables, each with its partition root or itself.
SELECT n.nspname, c.relname, rn.nspname AS root_schema, r.relname AS root_name, c.relkind = 'r' AS holds_rows
FROM pg_class AS c
JOIN pg_namespace AS n ON n.oid = c.relnamespace
JOIN pg_class AS r ON r.oid = coalesce(pg_partition_root(c.oid), c.oid)
JOIN pg_namespace AS rn ON rn.oid = r.relnamespace
WHERE c.relkind IN ('r', 'p') AND n.nspname NOT IN ('pg_catalog', 'information_schema')
ORDER BY n.nspname, c.relname

-- name: migration_of_days
-- Create the partitions of today (UTC) and the coming days, whenever this runs.
DO $days$
DECLARE
    day date;
BEGIN
    FOR day IN SELECT (now() AT TIME ZONE 'UTC')::date + ahead FROM generate_series(0, {days}) AS ahead LOOP
        EXECUTE replace(replace(replace({template},
            '<YYYYMMDD>', to_char(day, 'YYYYMMDD')),
            '<day>', to_char(day, 'YYYY-MM-DD')),
            '<next day>', to_char(day + 1, 'YYYY-MM-DD'));
    END LOOP;
END $days$

-- name: preflight_read_size
-- Read the size of a table in bytes, including its partitions, without TOAST.
SELECT coalesce(sum(pg_relation_size(c.oid)), 0)::bigint
FROM pg_class AS c
WHERE c.oid = to_regclass(%(name)s)
    OR c.oid IN (SELECT i.inhrelid FROM pg_inherits AS i WHERE i.inhparent = to_regclass(%(name)s))

-- name: preflight_read_types
-- Read the aggregate types of the rows that match the filters. A NULL filter is ignored; without filters, the whole table is read.
SELECT DISTINCT {aggregate_type}
FROM {table}
WHERE (%(ids)s::{id_type}[] IS NULL OR {id} = ANY (%(ids)s::{id_type}[]))
    AND (%(since)s::timestamptz IS NULL OR {occurred_at} >= %(since)s::timestamptz)
    AND (%(until)s::timestamptz IS NULL OR {occurred_at} < %(until)s::timestamptz)
    AND (%(aggregate_type)s::text IS NULL OR {aggregate_type} = %(aggregate_type)s)
    AND (%(aggregate_id)s::text IS NULL OR {aggregate_id} = %(aggregate_id)s)
    AND (%(after)s::bigint IS NULL OR {position} > %(after)s::bigint)

-- name: read_column_types
-- Read the columns of a table with their types; a domain is reported as its base type. Returns no rows if the table does not exist.
SELECT
    a.attname::text AS name,
    format_type(coalesce(nullif(t.typbasetype, 0), t.oid), greatest(a.atttypmod, t.typtypmod)) AS sql_type,
    NOT a.attnotnull AS nullable,
    coalesce(pg_get_expr(d.adbin, d.adrelid), '') AS "default",
    a.attgenerated <> '' AS generated
FROM pg_attribute AS a
JOIN pg_type AS t ON t.oid = a.atttypid
LEFT JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
WHERE a.attrelid = to_regclass(%(table)s) AND a.attnum > 0 AND NOT a.attisdropped
ORDER BY a.attnum

-- name: read_days_in_default_partition
-- Read the days whose rows are in the default partition, starting from a given day. Scans that partition, which is usually empty.
SELECT DISTINCT to_char(occurred_at AT TIME ZONE 'UTC', 'YYYYMMDD')
FROM {table}
WHERE occurred_at >= %(first)s AND isfinite(occurred_at)

-- name: read_first_aggregate_types
-- Read the aggregate types that contain '.' or '_', in the order of their first rows. Reads the whole table.
SELECT aggregate_type FROM {table} WHERE aggregate_type ~ '[._]' GROUP BY aggregate_type ORDER BY min(position)

-- name: read_foreign_key_to_table
-- Read the first foreign key that refers to a table or one of its partitions, and the table that has it.
SELECT n.nspname, c.relname, k.conname
FROM pg_constraint AS k
JOIN pg_class AS c ON c.oid = k.conrelid
JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE k.contype = 'f' AND k.conparentid = 0
    AND to_regclass(%(table)s) IN (k.confrelid::regclass, pg_partition_root(k.confrelid))
ORDER BY 1, 2, 3
LIMIT 1

-- name: read_index_parts
-- Read a table and its partitions, parents first, each with its part of an index. That is the attached index, or else one named like the table plus a suffix.
WITH tree AS (
    SELECT relid, parentrelid, level FROM pg_partition_tree(to_regclass(%(table)s))
    UNION
    SELECT to_regclass(%(table)s), NULL, 0
)
SELECT
    c.oid::bigint AS oid,
    t.parentrelid::oid::bigint AS parent,
    n.nspname::text AS schema,
    c.relname::text AS name,
    c.relkind = 'p' AS partitioned,
    pg_relation_size(c.oid) = 0 AS empty,
    coalesce(x.relname, wanted.name)::text AS index,
    i.indisvalid AS valid,
    coalesce(x.relispartition, false) AS attached
FROM tree AS t
JOIN pg_class AS c ON c.oid = t.relid
JOIN pg_namespace AS n ON n.oid = c.relnamespace
CROSS JOIN LATERAL (
    SELECT (CASE
        WHEN t.level = 0 OR octet_length(c.relname || %(suffix)s::text) <= 63 THEN c.relname::text
        ELSE 'partition_' || c.oid
    END || %(suffix)s::text)::name AS name
) AS wanted
LEFT JOIN LATERAL (
    SELECT o.indexrelid, o.indisvalid
    FROM pg_index AS o
    JOIN pg_class AS named ON named.oid = o.indexrelid
    WHERE o.indrelid = c.oid AND (named.relname = wanted.name OR pg_partition_root(o.indexrelid) = to_regclass(%(index)s))
    ORDER BY named.relispartition DESC
    LIMIT 1
) AS i ON true
LEFT JOIN pg_class AS x ON x.oid = i.indexrelid
ORDER BY t.level, c.relname

-- name: read_outbox_table
-- Read the definition of a table: columns, primary key, checks, row triggers, partitions, storage parameters, owner.
SELECT
    c.relkind::text AS kind,
    pg_get_userbyid(c.relowner) AS owner,
    pg_has_role(c.relowner, 'USAGE') AS ours,
    coalesce(c.reloptions, '{}') AS options,
    pg_get_partkeydef(c.oid) AS partition_key,
    coalesce((
        SELECT jsonb_agg(jsonb_build_object(
            'name', a.attname,
            'type', format_type(a.atttypid, a.atttypmod),
            'base_type', (SELECT format_type(coalesce(nullif(typbasetype, 0), oid), NULL) FROM pg_type WHERE oid = a.atttypid),
            'not_null', a.attnotnull,
            'default', pg_get_expr(d.adbin, d.adrelid),
            'identity', a.attidentity <> ''
        ) ORDER BY a.attnum)
        FROM pg_attribute AS a
        LEFT JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
        WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
    ), '[]') AS columns,
    coalesce((
        SELECT jsonb_agg(a.attname ORDER BY k.at)
        FROM pg_index AS i
        CROSS JOIN LATERAL unnest(i.indkey::int2[]) WITH ORDINALITY AS k (attnum, at)
        JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
        WHERE i.indrelid = c.oid AND i.indisprimary
    ), '[]') AS primary_key,
    ARRAY(
        SELECT a.attname::text
        FROM pg_index AS i
        JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = ANY (i.indkey::int2[])
        WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indpred IS NULL AND a.attnotnull
            AND (i.indnatts = 1 OR (i.indisprimary AND c.relkind = 'p'))
    ) AS unique_columns,
    coalesce((
        SELECT jsonb_object_agg(o.conname, pg_get_constraintdef(o.oid))
        FROM pg_constraint AS o
        WHERE o.conrelid = c.oid AND o.contype = 'c'
    ), '{}') AS checks,
    coalesce((
        SELECT jsonb_object_agg(t.tgname, t.tgenabled IN ('O', 'A'))
        FROM pg_trigger AS t
        WHERE t.tgrelid = c.oid AND NOT t.tgisinternal AND t.tgtype & 7 = 7
    ), '{}') AS row_triggers,
    coalesce((
        SELECT jsonb_object_agg(p.relname, jsonb_build_object(
            'bound', pg_get_expr(p.relpartbound, p.oid), 'options', coalesce(p.reloptions, '{}')
        ))
        FROM pg_inherits AS h
        JOIN pg_class AS p ON p.oid = h.inhrelid
        WHERE h.inhparent = c.oid
    ), '{}') AS partitions
FROM pg_class AS c
JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE n.nspname = %(schema)s AND c.relname = %(name)s

-- name: read_position_conditions
-- Read what decides whether the current role can run add_position on a table.
SELECT
    current_database()::text AS database,
    has_database_privilege(current_database(), 'TEMPORARY') AS may_create_temporary,
    row_security_active(c.oid) AS row_security,
    c.relkind = 'p' AS partitioned,
    EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid) AS has_children
FROM pg_class AS c
JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE n.nspname = %(schema)s AND c.relname = %(name)s

-- name: read_renamed_outbox
-- Find the outbox under another name: a table keeps its place in a publication, and its indexes, when it is renamed.
SELECT attrelid::regclass::text
FROM pg_attribute
WHERE attname = 'aggregate_id' AND attrelid IN (
    SELECT prrelid
    FROM ({entries}) AS e
    JOIN pg_publication AS p ON p.oid = prpubid
    WHERE pubname = ANY(%(publications)s::text[])
    UNION ALL
    SELECT indrelid FROM pg_index WHERE indexrelid = to_regclass(%(relay_index)s)
)
ORDER BY 1
LIMIT 1

-- name: read_table_of_index
-- Read the name of the table to which an index belongs; no row if there is no such index.
SELECT c.relname::text
FROM pg_index AS i
JOIN pg_class AS c ON c.oid = i.indrelid
WHERE i.indexrelid = to_regclass(%(index)s)

-- name: set_column_default
-- Set the default of a column. Takes an ACCESS EXCLUSIVE lock for a moment; existing rows are not read.
ALTER TABLE {table} ALTER COLUMN {column} SET DEFAULT {default}

-- name: set_outbox_autovacuum
-- Make autovacuum run early: rows are inserted and deleted all the time. Holds SHARE UPDATE EXCLUSIVE briefly.
ALTER TABLE {table} SET (
    autovacuum_vacuum_scale_factor = 0.02,
    autovacuum_vacuum_insert_scale_factor = 0.05,
    autovacuum_analyze_scale_factor = 0.02,
    autovacuum_vacuum_cost_delay = 0
)

-- name: set_table_parameters
-- Set some storage parameters of a table and keep the others. Holds SHARE UPDATE EXCLUSIVE briefly.
ALTER TABLE {table} SET ({parameters})
