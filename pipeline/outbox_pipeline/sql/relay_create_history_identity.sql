-- Give the history table, which has no primary key, a replica identity. Otherwise DELETE fails on it if a publication FOR ALL TABLES exists.
ALTER TABLE {history_default} REPLICA IDENTITY FULL
