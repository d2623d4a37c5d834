-- Read the lowest position at which each shard has a row or a dead letter, at most `until` + 1. Uses the relay's index; reads all dead letters.
WITH dead AS MATERIALIZED (
    SELECT {shard_of} AS shard, min(position) AS position FROM {dead_letter} GROUP BY 1
)
SELECT
    s.shard,
    least(
        (
            SELECT o.position
            FROM {rows} AS o
            WHERE {shard_of} = s.shard AND o.position >= s.start AND o.position <= %(until)s
            ORDER BY o.position
            LIMIT 1
        ),
        (SELECT d.position FROM dead AS d WHERE d.shard = s.shard),
        %(until)s + 1
    )
FROM unnest(%(shards)s::integer[], %(starts)s::bigint[]) AS s (shard, start)
