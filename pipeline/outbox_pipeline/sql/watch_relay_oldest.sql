-- Read the age in seconds of the oldest row, and of the oldest row that no dead letter blocks. Uses the relay's index to find each shard's first row.
SELECT jsonb_build_object(
    'oldest', extract(epoch FROM clock_timestamp() - min(a.occurred_at)),
    'oldest_free', extract(epoch FROM clock_timestamp() - min(b.occurred_at))
) AS ages
FROM generate_series(0, %(shards)s - 1) AS s (shard)
LEFT JOIN LATERAL (
    SELECT o.occurred_at FROM {rows} AS o WHERE {shard_of} = s.shard ORDER BY o.position LIMIT 1
) AS a ON TRUE
LEFT JOIN LATERAL (
    SELECT o.occurred_at
    FROM {rows} AS o
    WHERE {shard_of} = s.shard
        AND (
            NOT EXISTS (SELECT FROM {dead_letter} WHERE blocks)
            OR NOT EXISTS (
                SELECT FROM {dead_letter} AS d
                WHERE d.blocks AND d.aggregate_type = o.aggregate_type AND d.aggregate_id = o.aggregate_id
                    AND d.position <= o.position
            )
        )
    ORDER BY o.position
    LIMIT 1
) AS b ON TRUE
