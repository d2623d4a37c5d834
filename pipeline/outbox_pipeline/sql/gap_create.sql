-- Create the table of gaps: losses that were seen where the events cannot be named. Needs CREATE on the schema the first time.
CREATE TABLE IF NOT EXISTS {gap} (
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    slot text NOT NULL,
    code text NOT NULL,
    cause text NOT NULL,
    position bigint,
    noted_at timestamptz NOT NULL DEFAULT now(),
    closed_at timestamptz,
    closed_by text
)
