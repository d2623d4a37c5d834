-- Create an index on an empty table and its partitions. Blocks writes while it is built.
CREATE INDEX {index} ON {table} {key}
