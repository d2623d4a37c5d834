-- List the tables of the database that a connector could capture, without system tables, each with its partition root or itself.
SELECT n.nspname, c.relname, rn.nspname AS root_schema, r.relname AS root_name, c.relkind = 'r' AS holds_rows
FROM pg_class AS c
JOIN pg_namespace AS n ON n.oid = c.relnamespace
JOIN pg_class AS r ON r.oid = coalesce(pg_partition_root(c.oid), c.oid)
JOIN pg_namespace AS rn ON rn.oid = r.relnamespace
WHERE c.relkind IN ('r', 'p') AND n.nspname NOT IN ('pg_catalog', 'information_schema')
ORDER BY n.nspname, c.relname
