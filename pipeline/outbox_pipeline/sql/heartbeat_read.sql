-- Read the rights of roles on the heartbeat table, and the publications that name it. Catalogs only; the table need not exist.
WITH heartbeat AS (
    SELECT c.oid
    FROM (SELECT) AS always
    LEFT JOIN pg_namespace AS n ON n.nspname = %(schema)s
    LEFT JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = %(table)s
)
SELECT
    coalesce((
        SELECT jsonb_object_agg(r.rolname, ARRAY(
            SELECT privilege FROM unnest(ARRAY['SELECT', 'INSERT', 'DELETE']) AS privilege
            WHERE has_table_privilege(r.oid, h.oid, privilege)
        ))
        FROM pg_roles AS r WHERE r.rolname = ANY(%(roles)s::text[])
    ), '{}') AS privileges,
    ARRAY(
        SELECT p.pubname::text FROM pg_publication AS p JOIN pg_publication_rel AS r ON r.prpubid = p.oid
        WHERE r.prrelid = h.oid
        ORDER BY 1
    ) AS named_by
FROM heartbeat AS h
