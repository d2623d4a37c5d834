-- Record a gap that has already ended. Skipped if it overlaps a recorded gap of the same kind, or ended before another gap of the slot was closed.
INSERT INTO {gap} (slot, code, cause, began_after, ended_at, inserted_before, events, end_xid, closed_at, closed_by)
SELECT
    %(slot)s, %(code)s, %(cause)s, to_timestamp(%(began_after)s::float8), to_timestamp(%(ended_at)s::float8),
    %(inserted_before)s::bigint, %(events)s::bigint,
    CAST(CAST(pg_current_xact_id() AS text) AS bigint),
    CASE WHEN %(closed_by)s::text IS NOT NULL THEN to_timestamp(%(ended_at)s::float8) END, %(closed_by)s::text
WHERE NOT EXISTS (
    SELECT FROM {gap} AS c
    WHERE
        c.slot = %(slot)s
        AND (
            (c.closed_at >= to_timestamp(%(ended_at)s::float8))
            OR (
                c.code = %(code)s
                AND (c.closed_at IS NULL OR %(began_after)s::float8 IS NOT NULL)
                AND coalesce(c.ended_at, 'infinity')
                >= coalesce(to_timestamp(%(began_after)s::float8), '-infinity')
                AND coalesce(c.began_after, '-infinity') <= to_timestamp(%(ended_at)s::float8)
            )
        )
)
