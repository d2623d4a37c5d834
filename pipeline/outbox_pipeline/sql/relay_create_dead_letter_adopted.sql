-- Create the table of rows that can never be published, for an outbox with custom columns; `original` holds the text of each column. Needs CREATE on the schema.
CREATE TABLE {dead_letter} (
    id {id_type} NOT NULL PRIMARY KEY,
    aggregate_type text,
    aggregate_id text,
    event_type text,
    occurred_at timestamptz,
    position bigint NOT NULL,
    payload_bytes integer,
    original jsonb NOT NULL,
    cause text NOT NULL,
    attempts integer NOT NULL,
    failed_at timestamptz NOT NULL DEFAULT now(),
    blocks boolean NOT NULL
)
