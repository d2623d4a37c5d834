-- Store a new row count for a gap that seemed empty. A count of zero closes the gap, but is stored as unknown if a transaction from the gap may still be open.
UPDATE {gap} AS g
SET
    events = CASE WHEN now.written > 0 THEN now.written WHEN g.end_xid <= now.oldest THEN 0 END,
    closed_at = CASE WHEN now.written = 0 AND g.end_xid <= now.oldest THEN g.ended_at END,
    closed_by = CASE WHEN now.written = 0 AND g.end_xid <= now.oldest THEN 'nothing was written' END
FROM (
    SELECT
        %(events)s::bigint AS written,
        CAST(CAST(pg_snapshot_xmin(pg_current_snapshot()) AS text) AS bigint) AS oldest
) AS now
WHERE g.id = %(id)s AND g.closed_at IS NULL AND g.events = 0
