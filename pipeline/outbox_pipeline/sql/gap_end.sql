-- Record the end of a gap and the maximum number of rows written during it. Every transaction that wrote during the gap has an id below end_xid.
UPDATE {gap}
SET
    ended_at = to_timestamp(%(ended_at)s::float8),
    events = %(events)s::bigint,
    end_xid = CAST(CAST(pg_current_xact_id() AS text) AS bigint)
WHERE slot = %(slot)s AND code = %(code)s AND ended_at IS NULL AND closed_at IS NULL
