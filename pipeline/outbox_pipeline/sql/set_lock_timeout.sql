-- Limit how long this session waits for a lock, in milliseconds. While it waits, writers queue behind it.
SELECT set_config('lock_timeout', %(milliseconds)s, false)
