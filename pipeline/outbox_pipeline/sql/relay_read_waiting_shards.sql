-- Read which shards have rows that may be published. Uses the relay's index.
SELECT s.shard
FROM unnest(%(shards)s::integer[], %(starts)s::bigint[]) AS s (shard, start)
WHERE EXISTS (
    SELECT FROM {rows} AS o
    WHERE {shard_of} = s.shard
        AND o.position >= s.start
        AND o.position <= %(until)s
        AND coalesce(o.aggregate_type, '') <> ALL (%(unwritable)s::text[])
        AND (
            NOT EXISTS (SELECT FROM {dead_letter} WHERE blocks)
            OR NOT EXISTS (
                SELECT FROM {dead_letter} AS d
                WHERE d.blocks AND d.aggregate_type = o.aggregate_type AND d.aggregate_id = o.aggregate_id
                    AND d.position <= o.position
            )
        )
)
