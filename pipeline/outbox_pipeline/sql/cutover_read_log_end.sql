-- Read the end of the write-ahead log.
SELECT pg_current_wal_insert_lsn()::text
