-- Hold a lock for check_sessions.sql, however long the ORM waits for a connection of its pool.
SELECT pg_advisory_xact_lock(CAST(%(lock)s AS bigint)) IS NULL,
       set_config('idle_in_transaction_session_timeout', '0', true)
