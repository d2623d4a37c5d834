-- Read the current time and the snapshot's range of transaction ids. Every transaction with an id below `oldest` has ended.
SELECT
    extract(epoch FROM clock_timestamp())::float8 AS at,
    CAST(CAST(pg_snapshot_xmin(pg_current_snapshot()) AS text) AS bigint) AS oldest,
    CAST(CAST(pg_snapshot_xmax(pg_current_snapshot()) AS text) AS bigint) AS next
