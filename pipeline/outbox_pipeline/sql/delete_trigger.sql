-- The trigger that enforces `outbox.rows: kept`.

-- name: delete_trigger_create
-- Refuse to delete rows of the outbox, also through a partition. Takes a SHARE ROW EXCLUSIVE lock for a moment.
CREATE TRIGGER keep_rows AFTER DELETE ON {table} FOR EACH ROW
    WHEN (pg_catalog.current_setting('outbox.allow_delete', true) IS DISTINCT FROM 'on')
    EXECUTE FUNCTION {function}()

-- name: delete_trigger_create_function
-- Create the function that raises the error for a DELETE. Needs CREATE on the schema.
CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION USING MESSAGE = 'the rows of an outbox are kept until "outboxctl prune" deletes them. '
        || 'If your application deletes them, set "outbox.rows: deleted" and run "outboxctl apply". '
        || 'To erase rows on purpose, first run "SET LOCAL outbox.allow_delete = on" in the same transaction.';
END
$$

-- name: delete_trigger_disable
-- Let the application delete rows. Takes a SHARE ROW EXCLUSIVE lock for a moment.
ALTER TABLE {table} DISABLE TRIGGER keep_rows

-- name: delete_trigger_drop_function
-- Drop the trigger's function, once the outbox is gone. Needs ownership of it.
DROP FUNCTION IF EXISTS {function}()

-- name: delete_trigger_mark_original
-- Record that no row is older than the trigger. A dump keeps the comment, and dropping the trigger removes it.
COMMENT ON TRIGGER keep_rows ON {table} IS {comment}

-- name: delete_trigger_read_exemptions
-- List the defaults that turn outbox.allow_delete on for new sessions of this database. Needs no privilege.
-- A role's default for this database overrides its default for all databases. Reading the server's configuration
-- needs privileges, so use this session's value instead, provided that no default applies to this session.
WITH defaults AS (
    SELECT s.setrole, s.setdatabase, split_part(entry, '=', 2) AS value
    FROM pg_db_role_setting AS s, unnest(s.setconfig) AS entry
    WHERE lower(split_part(entry, '=', 1)) = 'outbox.allow_delete'
        AND s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
)
SELECT r.rolname::text AS role, db.datname::text AS database, false AS of_server
FROM (SELECT DISTINCT ON (setrole) * FROM defaults ORDER BY setrole, setdatabase DESC) AS d
LEFT JOIN pg_roles AS r ON r.oid = d.setrole
LEFT JOIN pg_database AS db ON db.oid = d.setdatabase
WHERE d.value = 'on'
UNION ALL
SELECT NULL, NULL, true
WHERE current_setting('outbox.allow_delete', true) = 'on'
    AND NOT EXISTS (SELECT FROM defaults WHERE setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user)))
ORDER BY 1, 2

-- name: delete_trigger_read
-- Read the state of the trigger on a table and its partitions. Returns no row if the table lacks it. Catalogs only.
-- ENABLE and DISABLE give the trigger's row a new xmin, and leave the rows in pg_depend as they were created.
WITH RECURSIVE outbox AS (
    SELECT c.oid, c.reltype
    FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = %(schema)s AND c.relname = %(name)s
),
family AS (
    SELECT oid FROM outbox
    UNION
    SELECT i.inhrelid FROM pg_inherits AS i JOIN family AS f ON i.inhparent = f.oid
),
triggers AS (
    SELECT
        t.oid, t.tgrelid, t.xmin::text::bigint AS written_by,
        coalesce(t.tgenabled IN ('O', 'A'), false) AS enabled,
        t.xmin = ANY (ARRAY(SELECT d.xmin FROM pg_depend AS d WHERE (d.classid, d.objid) = (t.tableoid, t.oid))) AS unaltered
    FROM family AS f
    LEFT JOIN pg_trigger AS t ON t.tgrelid = f.oid AND t.tgname = 'keep_rows' AND t.tgtype = 9
)
SELECT
    (SELECT bool_and(enabled) FROM triggers) AS enabled,
    (SELECT bool_and(unaltered) FROM triggers) AS unaltered,
    EXISTS (
        SELECT FROM pg_description AS d
        WHERE d.classoid = 'pg_trigger'::regclass AND d.objoid = root.oid AND d.description = %(comment)s
            -- CREATE OR REPLACE TRIGGER keeps the comment, which is then the older of the two.
            AND (d.xmin::text::bigint - root.written_by) & 2147483648 = 0
    ) AS created_with_table,
    ARRAY(SELECT DISTINCT written_by FROM triggers WHERE oid = root.oid OR NOT unaltered ORDER BY 1)::text AS version,
    (
        SELECT concat(o.oid, '/', min(d.xmin::text))
        FROM pg_depend AS d
        WHERE d.classid = 'pg_type'::regclass AND d.objid = o.reltype AND d.deptype = 'i'
    ) AS table_version
FROM outbox AS o
JOIN triggers AS root ON root.tgrelid = o.oid
