-- Create the heartbeat table. Its key keeps DELETE working if a publication of all tables covers it. Needs CREATE on the schema.
CREATE TABLE {table} (
    id uuid NOT NULL PRIMARY KEY,
    shard varchar(8) NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now()
)
