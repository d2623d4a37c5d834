-- Read the time (epoch seconds) and redo position of the last checkpoint. At that time, the WAL had not passed that position.
SELECT
    extract(epoch FROM checkpoint_time)::float8 AS at,
    pg_wal_lsn_diff(redo_lsn, '0/0')::bigint AS position
FROM pg_control_checkpoint()
