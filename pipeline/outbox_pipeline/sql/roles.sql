-- Roles and their privileges.

-- name: alter_role_login
-- Let the role log in and read replication slots. Needs ADMIN on the role and the attribute REPLICATION, or a superuser.
ALTER ROLE {role} LOGIN REPLICATION

-- name: alter_role_password
-- Set the role's password. It is a SCRAM verifier, unless the provider rejects those.
ALTER ROLE {role} PASSWORD {password}

-- name: clear_restart_pending
-- Record that every task has read the role's new password. Needs a superuser.
ALTER ROLE {role} RESET outbox.restart_pending

-- name: create_role
-- Create the connector's role: it may log in and read replication slots. Needs CREATEROLE with REPLICATION, or a superuser.
CREATE ROLE {role} LOGIN REPLICATION NOSUPERUSER NOCREATEDB NOCREATEROLE PASSWORD {password}

-- name: create_role_on_rds
-- Create the connector's role on Amazon RDS, where customers' roles cannot have the attribute REPLICATION. Needs CREATEROLE.
CREATE ROLE {role} LOGIN NOCREATEDB NOCREATEROLE PASSWORD {password}

-- name: create_role_on_rds_without_password
-- Create the connector's role on Amazon RDS; its password is not part of this script, set it with \password.
CREATE ROLE {role} LOGIN NOCREATEDB NOCREATEROLE

-- name: create_role_without_password
-- Create the connector's role; its password is not part of this script, set it with \password.
CREATE ROLE {role} LOGIN REPLICATION NOSUPERUSER NOCREATEDB NOCREATEROLE

-- name: drop_role
-- Drop a role. Fails while the role owns objects or has privileges in any database.
DROP ROLE {role}

-- name: grant_connect
-- Let the role connect to the database. Needs ownership of the database.
GRANT CONNECT ON DATABASE {database} TO {role}

-- name: grant_insert
-- Let the role write events: INSERT only, because the outbox is append-only. Needs ownership of the table.
GRANT INSERT ON {table} TO {role}

-- name: grant_rds_replication
-- Let the role read replication slots on Amazon RDS. Needs ADMIN on rds_replication, as rds_superuser has.
GRANT rds_replication TO {role}

-- name: grant_select
-- Let the role read a table. Needs ownership of the table.
GRANT SELECT ON {table} TO {role}

-- name: grant_usage
-- Let the role use the schema. Needs ownership of the schema.
GRANT USAGE ON SCHEMA {schema} TO {role}

-- name: monitoring_read_role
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

-- name: monitoring_revoke
-- Revoke what a monitoring role may do with a table, a sequence, a schema or a database. Needs its ownership.
REVOKE ALL ON {object} FROM {role}

-- name: preflight_read_missing_rights
-- List the required privileges that the current role lacks. A table that does not exist yet requires CREATE on its schema.
SELECT w.name, w.privilege
FROM unnest(%(names)s::text[], %(privileges)s::text[]) AS w (name, privilege)
WHERE to_regclass(w.name) IS NOT NULL AND NOT has_table_privilege(to_regclass(w.name)::oid, w.privilege)
UNION
SELECT 'schema ' || %(schema)s, 'CREATE'
FROM unnest(%(names)s::text[]) AS w (name)
JOIN pg_namespace AS n ON n.nspname = %(schema)s
WHERE to_regclass(w.name) IS NULL AND NOT has_schema_privilege(n.oid, 'CREATE')
ORDER BY 1, 2

-- name: read_grants
-- Read the privileges of a role on the database, the schema and the outbox. NULL where the object does not exist.
SELECT
    has_database_privilege(r.oid, d.oid, 'CONNECT') AS connect,
    has_schema_privilege(r.oid, n.oid, 'USAGE') AS usage,
    has_table_privilege(r.oid, c.oid, 'SELECT') AS "select",
    has_table_privilege(r.oid, c.oid, 'INSERT') AS "insert",
    pg_has_role(d.datdba, 'USAGE') AS owns_database,
    coalesce(pg_has_role(n.nspowner, 'USAGE'), true) AS owns_schema,
    coalesce(pg_has_role(c.relowner, 'USAGE'), true) AS owns_table
FROM pg_roles AS r
JOIN pg_database AS d ON d.datname = current_database()
LEFT JOIN pg_namespace AS n ON n.nspname = %(schema)s
LEFT JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = %(table)s
WHERE r.rolname = %(role)s

-- name: read_hba_rules
-- Read the valid lines of pg_hba.conf, in the order in which the server tries them.
SELECT line_number AS line, type, database AS databases, user_name AS users, address, netmask, auth_method AS method
FROM pg_hba_file_rules
WHERE error IS NULL

-- name: read_message_rights
-- Read whether PUBLIC may write logical messages, and whether this role may change that.
SELECT
    bool_or(has_function_privilege('public', p.oid, 'EXECUTE')) AS public,
    bool_and(pg_has_role(p.proowner, 'USAGE')) AS ours
FROM pg_proc AS p
WHERE p.pronamespace = 'pg_catalog'::regnamespace AND p.proname = 'pg_logical_emit_message'

-- name: read_password_verifier
-- Read the stored password verifier of a role. Needs a superuser.
SELECT rolpassword AS verifier FROM pg_authid WHERE rolname = %(name)s

-- name: read_rights
-- Read the attributes of the current role, and its privileges on the database and the outbox's schema.
SELECT
    r.rolname AS role,
    r.rolsuper AS superuser,
    r.rolcreaterole AS createrole,
    r.rolreplication AS replication,
    has_database_privilege(current_database(), 'CREATE') AS create_in_database,
    pg_has_role(d.datdba, 'USAGE') AS owns_database,
    n.oid IS NOT NULL AS schema_exists,
    coalesce(has_schema_privilege(n.oid, 'CREATE'), false) AS create_in_schema,
    coalesce(pg_has_role(n.nspowner, 'USAGE'), false) AS owns_schema,
    EXISTS (
        SELECT FROM pg_roles AS g
        WHERE g.rolname IN ('pg_read_all_stats', 'pg_read_all_data') AND pg_has_role(r.oid, g.oid, 'MEMBER')
    ) AS monitors,
    (SELECT pg_has_role(r.oid, g.oid, 'MEMBER') FROM pg_roles AS g WHERE g.rolname = 'rds_replication')
        AS rds_replication
FROM pg_roles AS r
JOIN pg_database AS d ON d.datname = current_database()
LEFT JOIN pg_namespace AS n ON n.nspname = %(schema)s
WHERE r.rolname = current_user

-- name: mark_restart_pending
-- Record that running tasks still have the role's former password. Needs a superuser.
ALTER ROLE {role} SET outbox.restart_pending = on

-- name: read_restart_pending
-- Return a row if running tasks still have the role's former password, and this session could clear that mark.
SELECT FROM pg_roles
WHERE rolname = %(name)s AND 'outbox.restart_pending=on' = ANY (rolconfig) AND current_setting('is_superuser')::boolean

-- name: read_role
-- Read the attributes of a role, whether the current role may alter it, and whether it is a member of rds_replication.
SELECT
    r.rolcanlogin AS login,
    r.rolreplication AS replication,
    r.rolsuper AS superuser,
    r.rolcreaterole AS createrole,
    r.rolcreatedb AS createdb,
    r.rolbypassrls AS bypassrls,
    EXISTS (
        SELECT FROM pg_auth_members AS m
        JOIN pg_roles AS g ON g.oid = m.roleid
        WHERE m.member = r.oid AND g.rolname = 'rds_replication'
    ) AS rds_replication,
    EXISTS (
        SELECT FROM pg_auth_members AS m
        WHERE m.roleid = r.oid AND m.admin_option AND pg_has_role(m.member, 'USAGE')
    ) AS ours,
    r.rolvaliduntil < now() AS expired
FROM pg_roles AS r
WHERE r.rolname = %(name)s

-- name: read_role_reach
-- Read what a role can access besides the outbox and its heartbeat table: other roles, databases, tables and schemas.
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

-- name: revoke_connect
-- Revoke the right to connect to the database. Needs ownership of the database.
REVOKE CONNECT ON DATABASE {database} FROM {role}

-- name: revoke_messages
-- Revoke from PUBLIC the right to write logical messages in this database: a large one stops the connector. Needs ownership of the function.
REVOKE EXECUTE ON FUNCTION
    pg_catalog.pg_logical_emit_message(boolean, text, text),
    pg_catalog.pg_logical_emit_message(boolean, text, bytea)
FROM PUBLIC

-- name: revoke_messages_pg17
-- Revoke from PUBLIC the right to write logical messages in this database: a large one stops the connector. Needs ownership of the function.
REVOKE EXECUTE ON FUNCTION
    pg_catalog.pg_logical_emit_message(boolean, text, text, boolean),
    pg_catalog.pg_logical_emit_message(boolean, text, bytea, boolean)
FROM PUBLIC

-- name: revoke_select
-- Revoke the right to read the outbox. Needs ownership of the table.
REVOKE SELECT ON {table} FROM {role}

-- name: revoke_usage
-- Revoke the right to use the schema. Needs ownership of the schema.
REVOKE USAGE ON SCHEMA {schema} FROM {role}
