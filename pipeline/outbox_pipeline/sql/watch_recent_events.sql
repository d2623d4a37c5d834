-- Read the newest events and the transactions that wrote them, with the current snapshot and the end of the WAL.
-- Needs SELECT on the outbox; takes an ACCESS SHARE lock. Ids are UUIDv7, so the primary key finds the newest rows.
SELECT jsonb_build_object(
    'snapshot', CAST(pg_current_snapshot() AS text),
    'log_end', CASE WHEN NOT pg_is_in_recovery() THEN pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0') END,
    'events', (
        SELECT coalesce(jsonb_agg(jsonb_build_array(r.id, r.aggregate_type, r.aggregate_id, r.xid)), '[]')
        FROM (
            SELECT id, aggregate_type, aggregate_id, CAST(CAST(xmin AS text) AS bigint) AS xid
            FROM {table} ORDER BY id DESC LIMIT 32
        ) AS r
    )
) AS recent
