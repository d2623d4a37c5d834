-- Read a monitoring role, its privileges on the named tables and their schema, and which of them the current role may grant.
-- A role that does not exist has the privileges of PUBLIC. Catalogs only; nothing needs to exist.
WITH watcher AS (
    SELECT r.oid, coalesce(r.rolname::text, 'public') AS name
    FROM (SELECT) AS always LEFT JOIN pg_roles AS r ON r.rolname = %(role)s
),
relation AS (
    SELECT c.oid, c.relname::text AS name, c.relowner
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = %(schema)s AND c.relname = ANY (%(tables)s::text[])
    UNION ALL
    SELECT s.oid, s.relname::text, s.relowner
    FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    JOIN pg_depend AS d ON d.refclassid = 'pg_class'::regclass AND d.refobjid = c.oid AND d.classid = 'pg_class'::regclass
    JOIN pg_class AS s ON s.oid = d.objid AND s.relkind = 'S'
    WHERE n.nspname = %(schema)s AND c.relname = %(outbox)s
)
SELECT
    w.oid IS NOT NULL AS exists,
    coalesce(shobj_description(w.oid, 'pg_authid') = %(comment)s, false) AS created,
    coalesce(pg_has_role(w.oid, 'pg_monitor', 'USAGE'), false) AS monitors,
    pg_has_role('pg_monitor', 'USAGE WITH ADMIN OPTION') AS may_grant_monitor,
    has_database_privilege(w.name, current_database(), 'CONNECT') AS connects,
    coalesce((
        SELECT has_schema_privilege(w.name, n.oid, 'USAGE') FROM pg_namespace AS n WHERE n.nspname = %(schema)s
    ), false) AS uses_schema,
    coalesce((
        SELECT jsonb_object_agg(r.name, ARRAY(
            SELECT privilege FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE']) AS privilege
            WHERE has_table_privilege(w.name, r.oid, privilege)
        ))
        FROM relation AS r
    ), '{}') AS privileges,
    ARRAY(SELECT r.name FROM relation AS r WHERE NOT pg_has_role(r.relowner, 'USAGE')) AS of_others
FROM watcher AS w
