-- Mark all ongoing gaps of a slot as ended, after their causes have been repaired.
UPDATE {gap}
SET
    ended_at = clock_timestamp(),
    end_xid = CAST(CAST(pg_current_xact_id() AS text) AS bigint)
WHERE slot = %(slot)s AND ended_at IS NULL AND closed_at IS NULL
