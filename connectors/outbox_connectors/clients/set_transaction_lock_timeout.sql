-- Limit how long each statement of this transaction waits for a lock.
SELECT set_config('lock_timeout', %(milliseconds)s, true)
