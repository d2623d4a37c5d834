-- Read the same as watch_recent_events from an outbox with custom columns; ids are returned in their packed form.
-- Needs SELECT on the outbox; takes an ACCESS SHARE lock. The highest ids are the newest rows only if ids are ordered by time.
SELECT jsonb_build_object(
    'snapshot', CAST(pg_current_snapshot() AS text),
    'log_end', CASE WHEN NOT pg_is_in_recovery() THEN pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0') END,
    'events', (
        SELECT coalesce(jsonb_agg(jsonb_build_array(r.packed_id, r.aggregate_type, r.aggregate_id, r.xid)), '[]')
        FROM (
            SELECT
                encode({packed_id}, 'hex') AS packed_id,
                {aggregate_type} AS aggregate_type,
                {aggregate_id} AS aggregate_id,
                CAST(CAST(xmin AS text) AS bigint) AS xid
            FROM {table} ORDER BY {id} DESC LIMIT 32
        ) AS r
    )
) AS recent
