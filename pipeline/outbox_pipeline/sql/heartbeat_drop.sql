-- Drop the heartbeat table. Needs ownership of it.
DROP TABLE {table}
