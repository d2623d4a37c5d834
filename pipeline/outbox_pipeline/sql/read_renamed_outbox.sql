-- Find the outbox under another name: a table keeps its place in a publication, and its indexes, when it is renamed.
SELECT attrelid::regclass::text
FROM pg_attribute
WHERE attname = 'aggregate_id' AND attrelid IN (
    SELECT prrelid
    FROM pg_publication_rel
    JOIN pg_publication AS p ON p.oid = prpubid
    WHERE pubname = ANY(%(publications)s::text[])
    UNION ALL
    SELECT indrelid FROM pg_index WHERE indexrelid = to_regclass(%(relay_index)s)
)
ORDER BY 1
LIMIT 1
