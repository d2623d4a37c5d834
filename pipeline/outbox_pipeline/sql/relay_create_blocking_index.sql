-- Create the index that finds the aggregates blocked by a dead letter. Blocks writes to the dead letters while it is built.
CREATE INDEX {blocking_index} ON {dead_letter} (aggregate_type, aggregate_id) WHERE blocks
