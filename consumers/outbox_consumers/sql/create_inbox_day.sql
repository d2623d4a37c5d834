-- Create the partition for one day's UUIDv7 ids.
-- Briefly locks the inbox and its default partition. The role must own the inbox.
CREATE TABLE IF NOT EXISTS {partition} PARTITION OF {inbox} FOR VALUES FROM ({first}) TO ({behind})
