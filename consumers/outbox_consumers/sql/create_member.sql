-- Create the table of running processes. Needs CREATE on the schema.
-- Each process holds an advisory lock for its row. If that lock is free, the process has crashed.
CREATE TABLE IF NOT EXISTS {member} (
    member uuid NOT NULL PRIMARY KEY,
    consumer text COLLATE "C" NOT NULL,
    started_at timestamptz NOT NULL DEFAULT now()
)
