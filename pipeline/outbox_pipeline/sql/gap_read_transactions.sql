-- Read the oldest transaction id that may still be open, and an id above those of all open transactions. Takes a transaction id.
SELECT
    CAST(CAST(pg_snapshot_xmin(pg_current_snapshot()) AS text) AS bigint) AS oldest,
    CAST(CAST(pg_current_xact_id() AS text) AS bigint) AS later
