-- Read the first foreign key that refers to a table or one of its partitions, and the table that has it.
SELECT n.nspname, c.relname, k.conname
FROM pg_constraint AS k
JOIN pg_class AS c ON c.oid = k.conrelid
JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE k.contype = 'f' AND k.conparentid = 0
    AND to_regclass(%(table)s) IN (k.confrelid::regclass, pg_partition_root(k.confrelid))
ORDER BY 1, 2, 3
LIMIT 1
