-- Set up the reconciliation's session. A policy that hides rows must fail a query, not shorten its result.
-- A commit does not wait for a standby: after a failover, an older checkpoint is just as true.
SELECT
    set_config('statement_timeout', %(milliseconds)s::text, false),
    set_config('lock_timeout', (%(milliseconds)s::text::integer / 60)::text, false),
    set_config('idle_in_transaction_session_timeout', '0', false),
    set_config('max_parallel_workers_per_gather', '0', false),
    set_config('synchronous_commit', 'local', false),
    set_config('jit', 'off', false),
    set_config('row_security', 'off', false)
