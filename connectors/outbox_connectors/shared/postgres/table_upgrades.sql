-- Columns that a table of an earlier release lacks.

-- name: add_column
-- Add a column to a table that was created without it.
ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {column} {type}

-- name: find_table_without_column
-- Return a row if a table exists without a column. Unlike ADD COLUMN IF NOT EXISTS, this takes no lock.
SELECT FROM pg_class AS c
WHERE c.oid = to_regclass({table})
  AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = {column})
