-- Create the one-row table of the reconciliation's checkpoint. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {table} (
    only_row boolean NOT NULL PRIMARY KEY DEFAULT true CHECK (only_row),
    version uuid NOT NULL,
    state jsonb NOT NULL
)
