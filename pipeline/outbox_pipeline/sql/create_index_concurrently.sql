-- Create an index while the table is written. Waits for older transactions; leaves an invalid index if it is interrupted.
CREATE INDEX CONCURRENTLY {index} ON {table} {key}
