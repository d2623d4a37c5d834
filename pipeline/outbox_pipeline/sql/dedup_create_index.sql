-- Index the dedup keys by age, for pruning.
CREATE INDEX ON {table} (written_at)
