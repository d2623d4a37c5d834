-- Declare the index of a partitioned table without building anything. It is invalid until every partition has one attached.
CREATE INDEX {index} ON ONLY {table} {key}
