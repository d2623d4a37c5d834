-- Sessions, the pipeline's lock and the server's settings.

-- name: may_read_files
-- Read whether this role may read a file of the data directory.
SELECT has_function_privilege('pg_read_file(text, bigint, bigint, boolean)', 'EXECUTE')

-- name: read_exclusive_locks
-- Read the sessions that keep others from reading tables, because they hold or await an ACCESS EXCLUSIVE lock. Holders come first. Takes no lock on a table.
-- The pid of a prepared transaction is NULL.
SELECT
    l.pid,
    concat_ws(', ', a.usename, nullif(a.application_name, '')) AS client,
    array_agg(DISTINCT c.oid::regclass::text) AS tables,
    CASE WHEN NOT l.granted THEN pg_blocking_pids(l.pid) END AS behind
FROM pg_locks AS l
LEFT JOIN pg_index AS i ON i.indexrelid = l.relation
JOIN pg_class AS c ON c.oid = coalesce(i.indrelid, l.relation) AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
LEFT JOIN pg_stat_activity AS a ON a.pid = l.pid
WHERE l.locktype = 'relation' AND l.mode = 'AccessExclusiveLock'
    AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
GROUP BY l.pid, l.granted, a.usename, a.application_name
ORDER BY l.granted DESC, l.pid

-- name: read_patroni_configuration
-- Read the copy of its dynamic configuration that Patroni keeps in the data directory; NULL without one.
SELECT pg_read_file('patroni.dynamic.json', 0, 1000000, true)

-- name: read_pipeline_lock_holder
-- Read which session holds the advisory lock of a pipeline.
SELECT a.pid, a.usename AS "user", a.application_name AS application, host(a.client_addr) AS address
FROM pg_locks AS l
JOIN pg_stat_activity AS a ON a.pid = l.pid
WHERE l.locktype = 'advisory'
    AND l.granted
    AND l.objsubid = 1
    AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND (l.classid::bigint << 32) | l.objid::bigint = hashtextextended(%(key)s, 0)

-- name: read_server
-- Read the settings that logical decoding needs, and how many WAL senders are in use.
SELECT
    pg_is_in_recovery() AS in_recovery,
    (
        SELECT jsonb_object_agg(name, jsonb_build_object('value', setting, 'unit', unit))
        FROM pg_settings
        WHERE name IN (
            'wal_level', 'effective_wal_level', 'output_plugin_libraries', 'max_replication_slots', 'max_wal_senders',
            'max_slot_wal_keep_size', 'wal_sender_timeout', 'idle_in_transaction_session_timeout',
            'idle_replication_slot_timeout', 'wal_keep_size',
            'sync_replication_slots'
        )
    ) AS settings,
    (SELECT count(*) FROM pg_stat_replication) AS senders,
    (SELECT count(*) FROM pg_stat_replication JOIN pg_stat_activity USING (pid) WHERE datid IS NULL) AS physical_senders

-- name: read_provider_marks
-- Read the signs of who runs the server: those of `marks` that are roles or functions of pg_catalog, and 'patroni'.
-- Patroni passes three settings on the command line, where nobody else has a reason to.
SELECT ARRAY(
    SELECT rolname::text FROM pg_roles WHERE rolname = ANY(%(marks)s::name[])
    UNION ALL
    SELECT proname::text FROM pg_proc WHERE proname = ANY(%(marks)s::name[]) AND pronamespace = 'pg_catalog'::regnamespace
    UNION ALL
    SELECT 'patroni' FROM pg_settings WHERE name IN ('cluster_name', 'wal_log_hints', 'track_commit_timestamp')
    HAVING bool_and(source = 'command line')
) AS marks

-- name: read_server_address
-- Read the address at which the server accepted this session (NULL on a Unix socket), its port, its system identifier, and whether it is a standby.
SELECT host(inet_server_addr()), current_setting('port')::integer, system_identifier::text, pg_is_in_recovery()
FROM pg_control_system()

-- name: read_sessions_named
-- Count the sessions of this database that have a given application name.
SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = %(name)s

-- name: read_sessions_awaiting_slot
-- List the sessions that may belong to a Debezium task that keeps querying for a slot. Without pg_monitor, all of Debezium's sessions are listed.
-- The task can close the session of that query before it takes the slot. Its second session is opened later, and lasts until the task ends (PostgresConnectorTask).
WITH debezium AS (
    SELECT pid, usesysid, backend_start, query, query_start FROM pg_stat_activity
    WHERE datname = current_database() AND application_name = 'Debezium General'
)
SELECT s.pid FROM debezium AS s
WHERE s.backend_start IS NULL OR EXISTS (
    SELECT FROM debezium AS waiting
    WHERE waiting.usesysid = s.usesysid AND waiting.backend_start <= s.backend_start
        AND waiting.query LIKE '%pg_replication_slots%'
        AND waiting.query_start > clock_timestamp() - interval '10 seconds'
)

-- name: release_pipeline_lock
-- Release the session-level advisory lock of a pipeline.
SELECT pg_advisory_unlock(hashtextextended(%(key)s, 0)) AS given

-- name: set_admin_session
-- Turn off the idle time-outs of this session, limit its waits for locks (NULL keeps the default), and resolve function and operator names in pg_catalog only.
-- Above READ COMMITTED, a statement takes its snapshot before its locks, and a table that is rewritten in between looks empty.
SELECT
    pg_catalog.set_config('default_transaction_isolation', 'read committed', false),
    pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', false),
    pg_catalog.set_config('idle_session_timeout', '0', false),
    pg_catalog.set_config('lock_timeout', %(lock_timeout)s, false)

-- name: set_jit_off
-- Turn off JIT, for the session or the transaction. The planner overestimates the cost of catalog queries, and compiling one takes seconds.
SELECT pg_catalog.set_config('jit', 'off', %(local)s)

-- name: set_lock_timeout
-- Limit how long this session waits for a lock, in milliseconds. While it waits, writers queue behind it.
SELECT set_config('lock_timeout', %(milliseconds)s, false)

-- name: set_peek_session
-- For this transaction, limit how long decoding may take, in milliseconds, and have its warnings sent to the client.
SELECT set_config('statement_timeout', %(milliseconds)s::text, true), set_config('client_min_messages', 'warning', true)

-- name: set_statement_timeout
-- Limit how long each statement of this transaction may take, in milliseconds.
SELECT set_config('statement_timeout', %(milliseconds)s::text, true)

-- name: try_pipeline_lock
-- Take the session-level advisory lock of a pipeline, if it is free.
SELECT pg_try_advisory_lock(hashtextextended(%(key)s, 0)) AS taken
