-- Read what decides whether the changes of each table arrive, and whether they are in a publication. Takes no lock on a table.
WITH publication AS (SELECT * FROM pg_publication WHERE pubname = %(publication)s)
SELECT
    c.oid,
    n.nspname || '.' || c.relname AS name,
    format('%%I.%%I', n.nspname, c.relname) AS quoted,
    rn.nspname || '.' || r.relname AS root,
    c.relkind = 'r' AS holds_rows,
    c.relreplident = 'f' AS full_identity,
    c.relreplident = 'f' OR EXISTS (
        SELECT FROM pg_index AS i
        WHERE i.indrelid = c.oid AND i.indisvalid AND i.indimmediate
            AND (c.relreplident = 'd' AND i.indisprimary OR c.relreplident = 'i' AND i.indisreplident)
    ) AS has_identity,
    coalesce(t.relpages > 0 OR pg_stat_get_tuples_inserted(t.oid) > 0, FALSE) AS has_toasted_values,
    EXISTS (
        SELECT FROM publication AS p
        WHERE p.puballtables OR EXISTS (
            SELECT FROM pg_publication_rel AS m
            WHERE m.prpubid = p.oid AND (m.prrelid = c.oid OR m.prrelid IN (SELECT pg_partition_ancestors(c.oid)))
        )
    ) OR n.nspname = ANY(%(schemas)s) OR rn.nspname = ANY(%(schemas)s) AS published
FROM pg_class AS c
JOIN pg_namespace AS n ON n.oid = c.relnamespace
JOIN pg_class AS r ON r.oid = coalesce(pg_partition_root(c.oid), c.oid)
JOIN pg_namespace AS rn ON rn.oid = r.relnamespace
LEFT JOIN pg_class AS t ON t.oid = c.reltoastrelid
WHERE c.relkind IN ('r', 'p') AND c.relpersistence = 'p' AND n.nspname NOT IN ('pg_catalog', 'information_schema')
ORDER BY n.nspname, c.relname
