-- Read the numbers of a range of rows, by aggregate type and shard, at most 65,536 in each result row.
SELECT
    kind,
    (hashtext(coalesce(key, '')) & 2147483647) %% %(shards)s::integer,
    coalesce(relayed_at < to_timestamp(%(archived_before)s), false),
    array_agg(number)
FROM ({rows}) AS o
WHERE number BETWEEN %(first)s::bigint AND %(last)s::bigint
    AND (%(only)s::int8multirange IS NULL OR number <@ %(only)s::int8multirange)
GROUP BY 1, 2, 3, number >> 16
