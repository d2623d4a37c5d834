-- A consumer's sessions and transactions.

-- name: check_server
-- Read what a consumer checks at startup.
-- It needs a writable server, all inbox tables, the right primary key, and enough rights on the tables.
SELECT pg_is_in_recovery() AS standby,
       current_setting('transaction_read_only') = 'on' AS read_only,
       current_setting('synchronous_commit') AS synchronous_commit,
       ARRAY(
           SELECT attname::text
           FROM pg_index AS i, unnest(i.indkey) WITH ORDINALITY AS k(number, place)
           JOIN pg_attribute AS a ON a.attnum = k.number
           WHERE i.indrelid = to_regclass(%(inbox)s) AND a.attrelid = i.indrelid AND i.indisprimary
           ORDER BY k.place
       ) AS key,
       ARRAY(
           SELECT name FROM unnest(%(tables)s::text[]) AS name WHERE to_regclass(name) IS NULL
       ) AS missing,
       ARRAY(
           SELECT name FROM unnest(%(tables)s::text[]) AS name
           WHERE NOT (
               has_table_privilege(to_regclass(name), 'SELECT')
               AND has_table_privilege(to_regclass(name), 'INSERT')
               AND (name = %(journal)s OR has_table_privilege(to_regclass(name), 'UPDATE'))
               AND (name = %(journal)s OR has_table_privilege(to_regclass(name), 'DELETE'))
           )
       ) AS refused,
       row_security_active(to_regclass(%(inbox)s)::oid) AS row_security

-- name: check_sessions
-- Check the connection of an ORM. Our own connection holds the lock, so the ORM gets it only if it uses another database.
SELECT pg_try_advisory_xact_lock(CAST(%(lock)s AS bigint)), CAST(current_database() AS text),
       current_setting('transaction_isolation'), current_setting('role'),
       EXISTS (SELECT FROM pg_language WHERE lanname = 'plpgsql' AND has_language_privilege(oid, 'USAGE'))

-- name: is_session_silent
-- Check whether a session is gone or has long been idle, although its client is waiting for a response.
-- A pooler gives its clients fake process ids. If our own id does not match, the result is therefore false.
SELECT pg_backend_pid() = %(own_pid)s AND NOT EXISTS (
    SELECT FROM pg_stat_activity
    WHERE pid = %(pid)s
      AND (state LIKE 'idle%%' AND state_change < now() - make_interval(secs => %(seconds)s)) IS NOT TRUE
)

-- name: cancel_statement
-- Cancel the statement of another session, unless our own process id shows that a pooler assigns fake ids.
SELECT pg_cancel_backend(CAST(%(pid)s AS integer)) WHERE pg_backend_pid() = %(own_pid)s

-- name: end_session
-- As cancel_statement, but end the session.
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE pid = %(pid)s AND datname = current_database() AND pg_backend_pid() = %(own_pid)s

-- name: is_waiting_for_lock
-- Check whether another session waits for a lock. If no session has that process id, the id comes from a pooler,
-- so all sessions of this database are checked.
SELECT EXISTS (
    SELECT FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE NOT granted AND datname = current_database()
      AND (pid = %(pid)s OR NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = %(pid)s))
)

-- name: lock_for_check
-- Hold a lock for check_sessions, however long the ORM waits for a connection of its pool.
SELECT pg_advisory_xact_lock(CAST(%(lock)s AS bigint)) IS NULL,
       set_config('idle_in_transaction_session_timeout', '0', true)

-- name: set_index_plans
-- Until the transaction ends, make generic plans that use indexes. Such a plan stays good when an empty table grows.
-- Before PostgreSQL 18, a disabled step that cannot be avoided looks so costly that the plan would be compiled.
SELECT set_config('plan_cache_mode', 'force_generic_plan', true), set_config('enable_seqscan', 'off', true),
       set_config('enable_sort', 'off', true), set_config('jit', 'off', true)

-- name: set_lease_session
-- Let the session that renews a worker's lease stay idle between renewals, whatever the role's settings are.
SELECT set_config('idle_session_timeout', '0', false)

-- name: set_session
-- Set the time-outs that keep a stuck consumer from blocking others, and the settings that this session relies on.
SELECT set_config('lock_timeout', %(lock_timeout)s, false),
       set_config('idle_in_transaction_session_timeout', %(idle_timeout)s, false),
       set_config('idle_session_timeout', '0', false),
       set_config('DateStyle', 'ISO', false),
       set_config('synchronous_commit', %(synchronous_commit)s, false),
       set_config('default_transaction_isolation', 'read committed', false)

-- name: set_transaction
-- Apply the consumer's session settings to this transaction only, for use behind a pooler.
-- They are the time-outs, the date format that psycopg needs, and a durable commit.
SELECT set_config('lock_timeout', %(lock_timeout)s, true),
       set_config('idle_in_transaction_session_timeout', %(idle_timeout)s, true),
       set_config('DateStyle', 'ISO', true),
       set_config(
           'synchronous_commit',
           CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN 'on'
                ELSE current_setting('synchronous_commit') END,
           true
       )
