-- Add the column that orders the rows. Rewrites the table under an ACCESS EXCLUSIVE lock: readers and writers wait until it is done.
ALTER TABLE {table} ADD COLUMN position bigint NOT NULL GENERATED ALWAYS AS IDENTITY
