-- The relay's tables, trigger and settings.

-- name: add_history_column
-- Add a new column of the outbox to the relay's history table too.
ALTER TABLE {table} ADD COLUMN {column} {type}

-- name: allow_null_in_history
-- Let the history table accept NULL in a column that the outbox no longer has, or no longer requires.
ALTER TABLE {table} ALTER COLUMN {column} DROP NOT NULL

-- name: change_relay_column_type
-- Change a column of a relay's table to the type that it has in the outbox. May rewrite the table, which blocks the relay but not the application.
ALTER TABLE {table} ALTER COLUMN {column} TYPE {type} USING {value}

-- name: relay_create_batch
-- Create the table of the batches in flight: stripe, number and row ids of each. Stripe -1 holds the id of the database. Needs CREATE on the schema.
CREATE TABLE {batch} (
    stripe integer NOT NULL,
    n bigint NOT NULL,
    ids {id_type}[] NOT NULL,
    PRIMARY KEY (stripe, n)
)

-- name: relay_create_history
-- Create the history of published rows, partitioned by the time of publishing. Needs CREATE on the schema.
CREATE TABLE {history} (
    LIKE {table},
    relayed_at timestamptz NOT NULL DEFAULT now()
) PARTITION BY RANGE (relayed_at)

-- name: relay_create_history_default
-- Create the default partition of the history, for days without a partition of their own.
CREATE TABLE {history_default} PARTITION OF {history} DEFAULT

-- name: relay_create_history_identity
-- Give the history table, which has no primary key, a replica identity. Otherwise DELETE fails on it if a publication FOR ALL TABLES exists.
ALTER TABLE {history_default} REPLICA IDENTITY FULL

-- name: relay_create_notify_function
-- Create the function that notifies the relay, once per transaction however many statements it has.
CREATE FUNCTION {notify}() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_catalog.pg_notify(TG_ARGV[0], '');
    RETURN NULL;
END
$$

-- name: relay_create_notify_trigger
-- Notify the relay at the end of each transaction that wrote into the outbox.
CREATE TRIGGER wake_relay AFTER INSERT ON {table}
    FOR EACH STATEMENT EXECUTE FUNCTION {notify}({channel})

-- name: relay_create_settings
-- Create the one-row table that stores which pipeline relays the outbox and how many stripes it has. Needs CREATE on the schema.
CREATE TABLE {settings} (
    only_row boolean NOT NULL PRIMARY KEY DEFAULT true CHECK (only_row),
    pipeline text NOT NULL,
    stripes integer NOT NULL CHECK (stripes BETWEEN 1 AND 256),
    until_position bigint
)

-- name: relay_drop_notify
-- Drop the function that notified the relay of an outbox that no longer exists. Needs ownership of it.
DROP FUNCTION IF EXISTS {notify}()

-- name: relay_mark_destination
-- Mark this session with the destination to which it publishes, by a shared advisory lock.
SELECT pg_advisory_lock_shared(hashtext(%(lock)s || ' ' || %(destination)s), 0) AS marked

-- name: relay_read_missing_rights
-- Read which of the given privileges, and SELECT on the sequence of positions, the relay's roles lack. Tables that do not exist are left out. Catalogs only.
WITH tables AS (
    SELECT c.oid, c.relname, c.relacl
    FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = %(schema)s::text
),
roles AS (
    SELECT r.oid, r.rolname
    FROM pg_roles AS r
    WHERE CASE WHEN %(only_current_role)s::boolean THEN r.rolname = current_user ELSE r.oid IN (
        SELECT acl.grantee
        FROM tables AS t, aclexplode(t.relacl) AS acl
        WHERE t.relname = %(batch)s::text AND acl.privilege_type = 'INSERT'
    ) END
),
needed AS (
    SELECT t.oid, wanted.privilege
    FROM unnest(%(tables)s::text[], %(privileges)s::text[]) AS wanted (name, privilege)
    JOIN tables AS t ON t.relname = wanted.name
    UNION
    SELECT d.objid, 'SELECT'
    FROM tables AS t
    JOIN pg_attribute AS a ON a.attrelid = t.oid AND a.attname = %(position)s::text
    JOIN pg_depend AS d ON d.classid = 'pg_class'::regclass AND d.refobjid = t.oid AND d.refobjsubid = a.attnum
    JOIN pg_sequence AS s ON s.seqrelid = d.objid
    WHERE t.relname = %(outbox)s::text
)
SELECT r.rolname::text, n.nspname::text, c.relname::text, array_agg(needed.privilege ORDER BY needed.privilege)
FROM roles AS r
CROSS JOIN needed
JOIN pg_class AS c ON c.oid = needed.oid
JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE NOT has_table_privilege(r.oid, needed.oid, needed.privilege)
GROUP BY 1, 2, 3
ORDER BY 1, 2, 3

-- name: relay_read_objects
-- Read which of the relay's objects exist, and the expression of its index.
SELECT
    to_regclass(%(settings)s) IS NOT NULL AS settings,
    to_regclass(%(batch)s) IS NOT NULL AS batch,
    to_regclass(%(dead_letter)s) IS NOT NULL AS dead_letter,
    EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass(%(history)s) AND attname = 'relayed_at') AS history,
    to_regprocedure(%(notify)s) IS NOT NULL AS notify,
    (SELECT pg_get_indexdef(indexrelid, 1, true) FROM pg_index WHERE indexrelid = to_regclass(%(index)s)) AS stripe_of,
    coalesce((SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%(index)s)), false) AS index_valid,
    EXISTS (
        SELECT FROM pg_trigger
        WHERE tgrelid = to_regclass(%(table)s) AND tgname = 'wake_relay' AND tgenabled IN ('O', 'A')
    ) AS wakes,
    to_regclass(%(history)s) IS NOT NULL AS history_name_used

-- name: relay_read_destinations
-- Read to which of the given destinations a worker of the outbox publishes.
SELECT destination
FROM unnest(%(destinations)s::text[]) AS destination
WHERE EXISTS (
    SELECT FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 2 AND objid = 0 AND granted
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    GROUP BY pid
    HAVING bool_or(classid = hashtext(%(lock)s)::oid)
       AND bool_or(classid = hashtext(%(lock)s || ' ' || destination)::oid)
)

-- name: relay_read_settings
-- Read which pipeline relays the outbox and how many stripes it has.
SELECT pipeline, stripes, until_position FROM {settings}

-- name: relay_write_settings
-- Store the relay's settings, unless they are stored already.
INSERT INTO {settings} (pipeline, stripes) VALUES ({pipeline}, {stripes}) ON CONFLICT DO NOTHING
