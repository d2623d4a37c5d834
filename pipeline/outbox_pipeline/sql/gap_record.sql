-- Record a gap, unless the slot has an open one of that code and offset. Two sessions at once may store it twice, which does no harm.
INSERT INTO {gap} (slot, code, cause, position)
SELECT %(slot)s, %(code)s, %(cause)s, %(position)s::bigint
WHERE NOT EXISTS (
    SELECT FROM {gap} AS g
    WHERE
        g.slot = %(slot)s AND g.code = %(code)s AND g.closed_at IS NULL
        AND g.position IS NOT DISTINCT FROM %(position)s::bigint
)
ON CONFLICT DO NOTHING
