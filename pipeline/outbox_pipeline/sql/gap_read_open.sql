-- Read the gaps of a slot that are not closed, oldest first. Times are epoch seconds.
SELECT coalesce(jsonb_agg(to_jsonb(o) ORDER BY o.id), '[]') AS gaps
FROM (
    SELECT id, code, cause, extract(epoch FROM noted_at) AS seen_at, position
    FROM {gap}
    WHERE slot = %(slot)s AND closed_at IS NULL
    ORDER BY id
    LIMIT 100
) AS o
