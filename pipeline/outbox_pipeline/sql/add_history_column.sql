-- Add to the relay's history a column that the outbox has gained.
ALTER TABLE {history} ADD COLUMN {column} {type}
