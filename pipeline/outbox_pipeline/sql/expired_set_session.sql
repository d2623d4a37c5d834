-- Keep a sample from waiting for a lock or for a synchronous standby.
SELECT set_config('statement_timeout', '2s', false), set_config('synchronous_commit', 'local', false)
