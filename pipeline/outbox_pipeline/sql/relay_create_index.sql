-- Create the index that the relay reads by: the rows of each shard in the order of their positions. Blocks writes to the outbox while it is built.
CREATE INDEX {index} ON {table} (({shard_of_column}), {position})
