-- Create the delivery log, with one row for each attempt. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {attempt} (
    position bigint NOT NULL GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    at timestamptz NOT NULL DEFAULT now(),
    seconds float8 NOT NULL,
    attempt integer NOT NULL,
    status integer,
    event_id uuid NOT NULL,
    endpoint text NOT NULL,
    event_type text NOT NULL,
    outcome text NOT NULL,
    detail text NOT NULL
)
