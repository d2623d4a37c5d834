-- Read a WAL position, in bytes, after the commit of every row that is visible now.
SELECT (
    CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_insert_lsn() END - '0/0'
)::bigint
