-- Read what matters for pg_upgrade: the end of the flushed log, other logical slots, prepared transactions, connected writers, and changed rights on pg_logical_emit_message.
WITH function AS (
    SELECT p.oid, p.proowner, coalesce(p.proacl, acldefault('f', p.proowner)) AS acl
    FROM pg_proc AS p
    WHERE p.pronamespace = 'pg_catalog'::regnamespace AND p.proname = 'pg_logical_emit_message'
)
SELECT
    current_setting('server_version_num')::int / 10000 AS major,
    current_database()::text AS database,
    CASE WHEN NOT pg_is_in_recovery() THEN (pg_current_wal_flush_lsn() - '0/0')::bigint END AS flushed,
    ARRAY(
        SELECT slot_name::text FROM pg_replication_slots
        WHERE slot_type = 'logical' AND NOT temporary AND slot_name <> ALL(%(slots)s::text[])
        ORDER BY 1
    ) AS other_slots,
    (SELECT count(*) FROM pg_prepared_xacts) AS prepared,
    ARRAY(
        SELECT DISTINCT usename::text FROM pg_stat_activity
        WHERE datname = current_database() AND pid <> pg_backend_pid()
            AND (usename = ANY(%(writers)s::text[]) OR application_name = %(ticker)s)
        ORDER BY 1
    ) AS writers,
    (SELECT NOT bool_and(has_function_privilege('public', f.oid, 'EXECUTE')) FROM function AS f) AS messages_revoked,
    ARRAY(
        SELECT DISTINCT pg_get_userbyid(granted.grantee)::text
        FROM function AS f CROSS JOIN aclexplode(f.acl) AS granted
        WHERE granted.grantee NOT IN (0, f.proowner)
        ORDER BY 1
    ) AS message_grantees,
    ARRAY(
        SELECT DISTINCT d.datname::text
        FROM pg_shdepend AS s
        JOIN function AS f ON s.classid = 'pg_proc'::regclass AND s.objid = f.oid
        JOIN pg_database AS d ON d.oid = s.dbid
        WHERE d.datname <> current_database()
        ORDER BY 1
    ) AS other_databases_with_grants
