-- Read the id, position, aggregate type and key of some rows, in the order in which they were written.
SELECT id, position, kind, key
FROM ({rows}) AS o
WHERE number BETWEEN %(first)s::bigint AND %(last)s::bigint AND number <@ %(only)s::int8multirange
ORDER BY position, occurred_at, number
