-- Raise a shard's batch number to the one committed in Kafka. Needed after an older backup of the database was restored.
WITH seen AS (
    SELECT n FROM {batch} WHERE shard = %(shard)s
),
forgotten AS (
    DELETE FROM {batch} WHERE shard = %(shard)s AND n < %(n)s
)
INSERT INTO {batch} (shard, n, ids)
SELECT %(shard)s, %(n)s, '{{}}'
WHERE NOT EXISTS (SELECT FROM seen WHERE n >= %(n)s)
