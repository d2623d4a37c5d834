-- Read the row filter that applies to the outbox in the publication of a shard; '' if none does. AccessShare.
-- No row if the table is not a member by its name.
SELECT CASE
    WHEN EXISTS (SELECT FROM pg_publication_namespace AS s WHERE s.pnpubid = p.oid AND s.pnnspid = n.oid) THEN ''
    ELSE coalesce(pg_get_expr(r.prqual, r.prrelid), '')
END AS row_filter
FROM pg_publication AS p
JOIN pg_publication_rel AS r ON r.prpubid = p.oid
JOIN pg_class AS c ON c.oid = r.prrelid
JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE p.pubname = %(publication)s AND n.nspname = %(schema)s AND c.relname = %(table)s
