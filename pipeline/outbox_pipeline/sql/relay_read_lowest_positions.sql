-- Read the lowest position at which each shard has a row, up to `until`; `until` + 1 for a shard without one. Uses the relay's index.
SELECT
    s.shard,
    coalesce(
        (
            SELECT o.position
            FROM {rows} AS o
            WHERE {shard_of} = s.shard AND o.position >= s.start AND o.position <= %(until)s
            ORDER BY o.position
            LIMIT 1
        ),
        %(until)s + 1
    )
FROM unnest(%(shards)s::integer[], %(starts)s::bigint[]) AS s (shard, start)
