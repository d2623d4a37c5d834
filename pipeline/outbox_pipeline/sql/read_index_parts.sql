-- Read a table and its partitions, parents first, each with its part of an index: the one attached, else one named like the table with a suffix.
WITH tree AS (
    SELECT relid, parentrelid, level FROM pg_partition_tree(to_regclass(%(table)s))
    UNION
    SELECT to_regclass(%(table)s), NULL, 0
)
SELECT
    c.oid::bigint AS oid,
    t.parentrelid::oid::bigint AS parent,
    n.nspname::text AS schema,
    c.relname::text AS name,
    c.relkind = 'p' AS partitioned,
    pg_relation_size(c.oid) = 0 AS empty,
    coalesce(x.relname, wanted.name)::text AS index,
    i.indisvalid AS valid,
    coalesce(x.relispartition, false) AS attached
FROM tree AS t
JOIN pg_class AS c ON c.oid = t.relid
JOIN pg_namespace AS n ON n.oid = c.relnamespace
CROSS JOIN LATERAL (
    SELECT (CASE
        WHEN t.level = 0 OR octet_length(c.relname || %(suffix)s::text) <= 63 THEN c.relname::text
        ELSE 'partition_' || c.oid
    END || %(suffix)s::text)::name AS name
) AS wanted
LEFT JOIN LATERAL (
    SELECT o.indexrelid, o.indisvalid
    FROM pg_index AS o
    JOIN pg_class AS named ON named.oid = o.indexrelid
    WHERE o.indrelid = c.oid AND (named.relname = wanted.name OR pg_partition_root(o.indexrelid) = to_regclass(%(index)s))
    ORDER BY named.relispartition DESC
    LIMIT 1
) AS i ON true
LEFT JOIN pg_class AS x ON x.oid = i.indexrelid
ORDER BY t.level, c.relname
