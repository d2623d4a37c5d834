-- Create the partition for one day's UUIDv7 ids, and move the ids of that day out of the default partition.
-- Does nothing if it exists. Otherwise it briefly locks the inbox. The role must own the inbox.
DO $inbox$ BEGIN
    IF NOT EXISTS (
        SELECT FROM pg_inherits WHERE inhparent = to_regclass({inbox_name}) AND inhrelid = to_regclass({partition_name})
    ) THEN
        LOCK TABLE ONLY {inbox} IN ACCESS EXCLUSIVE MODE;
        CREATE TABLE {partition} (LIKE {inbox} INCLUDING ALL);
        WITH taken AS (DELETE FROM {inbox} WHERE event_id >= {first} AND event_id < {behind} RETURNING *)
        INSERT INTO {partition} SELECT * FROM taken;
        ALTER TABLE {inbox} ATTACH PARTITION {partition} FOR VALUES FROM ({first}) TO ({behind});
    END IF;
EXCEPTION WHEN duplicate_table THEN NULL;  -- another session was first
END $inbox$
