-- Read the highest position in the outbox. Reads the whole table unless the position is its key.
SELECT coalesce(max({position}), 0) FROM {table}
