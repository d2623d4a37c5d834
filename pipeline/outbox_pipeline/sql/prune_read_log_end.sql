-- Read the end of the write-ahead log and the slot's confirmed position. Every row that this session can see was committed before that end.
SELECT
    pg_current_wal_insert_lsn()::text AS log_end,
    (SELECT confirmed_flush_lsn::text FROM pg_replication_slots WHERE slot_name = %(slot)s) AS confirmed
