-- Add a new column of the outbox to the relay's history table too.
ALTER TABLE {history} ADD COLUMN {column} {type}
