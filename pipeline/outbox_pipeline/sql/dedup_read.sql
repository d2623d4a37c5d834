-- Read which of these roles exist and may not write dedup keys, and whether this role may prune them. Catalogs only; the table need not exist.
SELECT
    ARRAY(
        SELECT r.rolname::text FROM pg_roles AS r
        WHERE r.rolname = ANY(%(roles)s::text[]) AND NOT r.rolsuper
            AND has_table_privilege(r.oid, c.oid, 'INSERT') IS NOT TRUE
            AND (c.oid IS NOT NULL OR r.rolname <> current_user)
        ORDER BY 1
    ) AS lacking,
    has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'DELETE') AS may_prune
FROM (SELECT) AS always
LEFT JOIN pg_namespace AS n ON n.nspname = %(schema)s
LEFT JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = %(table)s
