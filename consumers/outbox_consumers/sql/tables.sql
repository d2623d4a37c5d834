-- The inbox's tables, privileges and row security, and where a group began.

-- name: add_group_starts
-- Record a group's start offsets for new topics, and return those of all topics. Existing entries are kept.
INSERT INTO {group} AS known VALUES (%(consumer)s, %(cluster)s, %(group)s, %(starts)s)
ON CONFLICT (consumer, cluster_id, group_id) DO UPDATE SET starts = EXCLUDED.starts || known.starts
RETURNING starts

-- name: clear_halt
-- Remove the rewind time of a group that an earlier release has halted. Only a table of that release has the column.
UPDATE {group} SET rewind_to = NULL WHERE consumer = %(consumer)s AND cluster_id = %(cluster)s AND group_id = %(group)s

-- name: count_blocks
-- Count the blocks of a table and its partitions, without their indexes.
SELECT COALESCE(sum(pg_relation_size(oid)), 0)::bigint / current_setting('block_size')::integer
FROM pg_class
WHERE oid = ANY(ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = to_regclass(%(table)s)) || to_regclass(%(table)s)::oid)

-- name: create_consumer_policy
-- Restrict a role to the rows of its consumers, for reading and writing.
CREATE POLICY {policy} ON {table} AS RESTRICTIVE TO {role} USING (consumer IN ({consumers}))

-- name: create_discard_index
-- Index the ids of discarded events. A claim adds no entry to this index. The role must own the table.
CREATE INDEX {concurrently} ON {table} (consumer) WHERE discarded_at IS NOT NULL

-- name: create_discard_index_if_small
-- Create that index if it is missing. Claims wait meanwhile, so a large inbox is left to `outboxctl inbox init`.
DO $index$ BEGIN
    IF NOT EXISTS ({find}) THEN
        IF NOT EXISTS (SELECT FROM {inbox} OFFSET 100000) THEN
            {create};
        END IF;
    END IF;
END $index$

-- name: create_group
-- Create the table of consumer groups. Kafka forgets a group's offsets after a week without members, or with their topic.
-- `starts` has for each topic its id and the offset at which the group began in each partition. Needs CREATE on the schema.
-- `unknown_types` has each type that the group has skipped with unknown="skip", with the lowest timestamp of such a record.
-- `ignored_types` has those that the consumer ignored at its last start, for an audit that does not have its code.
-- `handlers` has a key for each event type of the last start, and `topics` has the subscription of that start.
-- `outboxctl inbox rename` adds what a group takes over to both, and marks these types as awaited.
-- `handler_history` has each handler that the consumer has had, and the offsets at which it started in each topic.
-- `history` has the same in the format of earlier releases, until the consumer starts and converts it.
-- `format` is the format number of the JSON in this row and in the group's positions. 3 stands for the earlier ones too.
CREATE TABLE IF NOT EXISTS {group} (
    consumer text COLLATE "C" NOT NULL,
    cluster_id text NOT NULL,
    group_id text NOT NULL,
    starts jsonb NOT NULL,
    -- An upgrade adds the following columns to an existing table.
    unknown_types jsonb NOT NULL DEFAULT jsonb_build_object(),
    ignored_types text[] NOT NULL DEFAULT ARRAY[]::text[],
    handlers jsonb NOT NULL DEFAULT jsonb_build_object(),
    former_names text[] NOT NULL DEFAULT ARRAY[]::text[],
    topics text[] NOT NULL DEFAULT ARRAY[]::text[],
    history jsonb,
    handler_history jsonb,
    format integer NOT NULL DEFAULT 3,
    PRIMARY KEY (consumer, cluster_id, group_id)
)

-- name: create_group_delete_policy
-- Let a role delete only the groups of its consumers.
CREATE POLICY {policy} ON {table} AS RESTRICTIVE FOR DELETE TO {role} USING (consumer IN ({consumers}))

-- name: create_group_policy
-- Let a role read all groups, and write only rows that name one of its consumers.
CREATE POLICY {policy} ON {table} AS RESTRICTIVE TO {role} USING (true) WITH CHECK (consumer IN ({consumers}))

-- name: create_group_update_policy
-- Let a role change only the groups of its consumers.
CREATE POLICY {policy} ON {table} AS RESTRICTIVE FOR UPDATE TO {role} USING (consumer IN ({consumers}))

-- name: create_inbox
-- Create the inbox, with one row per event and consumer. `discarded_at` is set if an operator has discarded the event.
-- Putting the id first in the key and using the C collation make the index cheap. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {inbox} (
    event_id uuid NOT NULL,
    consumer text COLLATE "C" NOT NULL,
    received_at timestamptz NOT NULL DEFAULT now(),
    -- An upgrade adds the following columns to an existing table.
    discarded_at timestamptz,
    PRIMARY KEY (event_id, consumer)
)

-- name: create_inbox_default
-- Create the partition for all other ids: random ones, and those of days without a partition.
CREATE TABLE IF NOT EXISTS {partition} PARTITION OF {inbox} DEFAULT

-- name: create_journal
-- Create the journal of what was deleted from the inbox, by whom and why. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {journal} (
    at timestamptz NOT NULL DEFAULT now(),
    by text NOT NULL DEFAULT session_user,
    action text NOT NULL CHECK (action IN ('dropped', 'forgotten')),
    before_id uuid,
    detail text NOT NULL,
    consumer text COLLATE "C"
)

-- name: create_replica_identity
-- Give a table without a key a replica identity. A publication of all tables otherwise forbids deletes, and is reported.
DO $identity$ BEGIN
    IF EXISTS (
        SELECT FROM pg_catalog.pg_class
        WHERE oid = pg_catalog.to_regclass({name}) AND relreplident = 'd' AND pg_catalog.pg_has_role(relowner, 'USAGE')
    ) THEN
        ALTER TABLE {table} REPLICA IDENTITY FULL;
    END IF;
END $identity$

-- name: create_journal_policy
-- Let a role add entries to the journal only in its own name, and 'dropped' entries only for its own consumers.
-- Such an entry says that old ids are gone, so a forged one would make another consumer's events stale.
CREATE POLICY {policy} ON {table} AS RESTRICTIVE TO {role}
USING (action = 'dropped' OR by = session_user)
WITH CHECK ((action = 'forgotten' OR consumer IN ({consumers})) AND by = session_user AND at = now())

-- name: create_open_policy
-- Allow access to all rows, so that only roles with a restrictive policy are limited.
CREATE POLICY {policy} ON {table} USING (true)

-- name: drop_invalid_index
-- Drop the invalid index that an interrupted build has left, without blocking writes.
DROP INDEX CONCURRENTLY IF EXISTS {index}

-- name: drop_policy
-- Drop a policy, so that it can be created again.
DROP POLICY IF EXISTS {policy} ON {table}

-- name: enable_row_security
-- Turn on row-level security for a table. It does not apply to the owner.
ALTER TABLE {table} ENABLE ROW LEVEL SECURITY

-- name: find_discard_index
-- Find a table's indexes of discarded ids, and read whether each is valid.
SELECT c.relname::text, i.indisvalid
FROM pg_index AS i
JOIN pg_class AS c ON c.oid = i.indexrelid
WHERE i.indrelid = to_regclass({table_name})
  AND replace(pg_get_expr(i.indpred, i.indrelid), '"', '') = '(discarded_at IS NOT NULL)'

-- name: find_schema
-- Find the schema in which this session finds a table.
SELECT n.nspname::pg_catalog.text
FROM pg_catalog.pg_class AS c
JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
WHERE c.oid OPERATOR(pg_catalog.=) pg_catalog.to_regclass(%(table)s)

-- name: find_table_schemas
-- List the tables that this session finds by their names alone, each with its schema.
-- Names with a dot are left out, because `schema.table` cannot express them.
SELECT c.relname::text, n.nspname::text
FROM pg_class AS c
JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE n.nspname = ANY(current_schemas(false)) AND c.relkind IN ('r', 'p', 'v') AND NOT c.relispartition
  AND strpos(c.relname || n.nspname, '.') = 0 AND pg_table_is_visible(c.oid)

-- name: find_table_in_later_schema
-- Return the schema of a table, unless it is the first schema of search_path, in which new tables are created.
SELECT n.nspname::text
FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE c.oid = to_regclass(%(table)s) AND n.nspname <> current_schema()

-- name: find_tables
-- Return those of these tables that exist.
SELECT name FROM unnest(%(tables)s::text[]) AS name WHERE to_regclass(name) IS NOT NULL

-- name: find_unrestrictable_roles
-- Find which of these roles bypass a table's row-level security or can turn it off.
SELECT r.rolname::text
FROM pg_roles AS r, pg_class AS c
WHERE r.rolname = ANY(%(roles)s::name[]) AND c.oid = to_regclass(%(table)s)::oid
  AND (r.rolbypassrls OR pg_has_role(r.oid, c.relowner, 'MEMBER'))
ORDER BY 1

-- name: grant_inbox
-- Grant a role the rights to run consumers on the inbox and the tables that belong to it, except the journal.
GRANT SELECT, INSERT, UPDATE, DELETE
ON {inbox}, {dead_letter}, {job}, {member}, {attempt}, {group}, {position} TO {role}

-- name: grant_journal
-- Let a role read the journal and add entries.
GRANT SELECT, INSERT ON {journal} TO {role}

-- name: read_group
-- Read where a consumer group began. A new group has no row.
SELECT starts FROM {group} WHERE consumer = %(consumer)s AND cluster_id = %(cluster)s AND group_id = %(group)s

-- name: read_halt
-- Read the time, in milliseconds, since which a group has lost commits, if an earlier release has halted it for that.
SELECT (1000 * extract(epoch FROM (to_jsonb(stored) ->> 'rewind_to')::timestamptz))::bigint
FROM {group} AS stored
WHERE consumer = %(consumer)s AND cluster_id = %(cluster)s AND group_id = %(group)s

-- name: read_index_validity
-- Read whether an index is valid; no row if it does not exist.
SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%(index)s)

-- name: revoke_journal_changes
-- Take away the rights to change the journal, which default privileges may have given.
REVOKE UPDATE, DELETE ON {journal} FROM {role}
