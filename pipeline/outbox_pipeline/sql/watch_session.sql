-- Set up the watch's session: read-only, short statement and lock time-outs, no idle time-out between transactions, names resolved in pg_catalog only.
-- Its statements take longer to plan or compile than to run, so each is planned once and none is compiled.
SELECT
    pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', FALSE),
    pg_catalog.set_config('default_transaction_read_only', 'on', FALSE),
    pg_catalog.set_config('plan_cache_mode', 'force_generic_plan', FALSE),
    pg_catalog.set_config('jit', 'off', FALSE),
    pg_catalog.set_config('statement_timeout', %(statement_timeout)s, FALSE),
    pg_catalog.set_config('lock_timeout', %(lock_timeout)s, FALSE),
    pg_catalog.set_config('idle_in_transaction_session_timeout', '10s', FALSE),
    pg_catalog.set_config('idle_session_timeout', '0', FALSE)
