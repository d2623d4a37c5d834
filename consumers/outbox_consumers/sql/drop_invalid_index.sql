-- Drop the invalid index that an interrupted build has left, while the table is written.
DROP INDEX CONCURRENTLY IF EXISTS {index}
