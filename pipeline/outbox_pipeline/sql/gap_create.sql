-- Create the table of gaps: periods whose rows may be missing from the topics. Needs CREATE on the schema the first time.
CREATE TABLE IF NOT EXISTS {gap} (
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    slot text NOT NULL,
    code text NOT NULL,
    cause text NOT NULL,
    began_after timestamptz,
    ended_at timestamptz,
    inserted_before bigint,
    events bigint,
    position bigint,
    end_xid bigint,
    noted_at timestamptz NOT NULL DEFAULT now(),
    closed_at timestamptz,
    closed_by text
)
