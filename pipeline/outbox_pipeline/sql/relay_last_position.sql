-- Read the last value of the outbox's position sequence, independent of any snapshot. Returns no row if sessions cache values or writers can set the position themselves.
SELECT coalesce(pg_sequence_last_value(seqrelid), 0)
FROM pg_sequence
JOIN pg_attribute ON attrelid = to_regclass(%(table)s) AND attname = %(column)s::text AND attidentity = 'a'
WHERE seqrelid = pg_get_serial_sequence(%(table)s, %(column)s::text)::regclass AND seqcache = 1
