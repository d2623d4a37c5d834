-- Create the table of the dedup keys that writers have used, as hashes. Needs CREATE on the schema.
CREATE TABLE {table} (
    key_hash bytea PRIMARY KEY,
    written_at timestamptz NOT NULL DEFAULT clock_timestamp()
)
