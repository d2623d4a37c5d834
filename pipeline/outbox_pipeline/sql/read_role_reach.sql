-- Read what a role can use besides the outbox and its heartbeat table: other roles, databases, tables and schemas.
SELECT
    ARRAY(
        SELECT g.rolname::text FROM pg_roles AS g
        WHERE g.oid <> r.oid AND pg_has_role(r.oid, g.oid, 'MEMBER')
        ORDER BY 1
    ) AS memberships,
    ARRAY(
        SELECT d.datname::text FROM pg_database AS d
        WHERE d.datallowconn AND d.datname <> current_database() AND has_database_privilege(r.oid, d.oid, 'CONNECT')
        ORDER BY 1
    ) AS databases,
    ARRAY(
        SELECT format('%%I.%%I', n.nspname, c.relname)
        FROM pg_class AS c
        JOIN pg_namespace AS n ON n.oid = c.relnamespace
        WHERE (n.nspname, c.relname) <> (%(schema)s, %(heartbeat)s)
            AND c.relkind IN ('r', 'p', 'v', 'm', 'f')
            AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
            AND has_schema_privilege(r.oid, n.oid, 'USAGE')
            AND NOT EXISTS (
                SELECT FROM pg_depend AS e
                WHERE e.classid = 'pg_class'::regclass AND e.objid = c.oid AND e.deptype = 'e'
            )
            AND (
                has_table_privilege(r.oid, c.oid, 'DELETE, TRUNCATE, TRIGGER')
                OR has_any_column_privilege(r.oid, c.oid, 'INSERT, UPDATE')
                OR (
                    has_any_column_privilege(r.oid, c.oid, 'SELECT')
                    AND (n.nspname, c.relname) <> (%(schema)s, %(table)s)
                )
            )
        ORDER BY 1
    ) AS tables,
    ARRAY(
        SELECT format('schema %%I', n.nspname) FROM pg_namespace AS n
        WHERE n.nspname !~ '^pg_' AND has_schema_privilege(r.oid, n.oid, 'CREATE')
        UNION ALL
        SELECT format('database %%I', current_database())
        WHERE has_database_privilege(r.oid, current_database(), 'CREATE')
        ORDER BY 1
    ) AS creates_in,
    (SELECT setting FROM pg_settings WHERE name = 'output_plugin_libraries') AS plugins,
    has_table_privilege('pg_hba_file_rules', 'SELECT')
        AND has_function_privilege('pg_hba_file_rules()', 'EXECUTE') AS hba_readable
FROM pg_roles AS r
WHERE r.rolname = %(role)s AND NOT r.rolsuper
