-- Record a batch number that Kafka has committed as published, where this database is behind it (an older backup was restored).
WITH seen AS (
    SELECT n FROM {batch} WHERE shard = %(shard)s
),
forgotten AS (
    DELETE FROM {batch} WHERE shard = %(shard)s AND n < %(n)s
)
INSERT INTO {batch} (shard, n, ids)
SELECT %(shard)s, %(n)s, '{{}}'
WHERE NOT EXISTS (SELECT FROM seen WHERE n >= %(n)s)
