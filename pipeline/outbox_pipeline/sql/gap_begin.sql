-- Record an ongoing gap. Skipped if it is already recorded, or was observed before another gap of the slot was closed.
INSERT INTO {gap} (slot, code, cause, began_after, inserted_before, position)
SELECT
    %(slot)s, %(code)s, %(cause)s, to_timestamp(%(began_after)s::float8), %(inserted_before)s::bigint,
    %(position)s::bigint
WHERE NOT EXISTS (
    SELECT FROM {gap} AS c WHERE c.slot = %(slot)s AND c.closed_at >= to_timestamp(%(seen_at)s::float8)
)
ON CONFLICT (slot, code) WHERE ended_at IS NULL AND closed_at IS NULL DO NOTHING
