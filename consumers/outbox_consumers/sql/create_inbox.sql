-- Create the inbox, with one row per event and consumer. It is partitioned by the day in the UUIDv7 id.
-- Putting the id first in the key and using the C collation make the index cheap. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {inbox} (
    event_id uuid NOT NULL,
    consumer text COLLATE "C" NOT NULL,
    received_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (event_id, consumer)
) PARTITION BY RANGE (event_id)
