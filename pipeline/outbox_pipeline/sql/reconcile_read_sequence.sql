-- Read the last value of a sequence, independent of any snapshot. Needs SELECT on it.
SELECT coalesce(pg_sequence_last_value(%(sequence)s::regclass), 0)
