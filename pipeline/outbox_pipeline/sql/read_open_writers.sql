-- Read the open and prepared transactions that have written, oldest first: a new slot waits for them, an existing slot keeps their WAL.
SELECT
    pid,
    NULL AS gid,
    coalesce(usename, 'an unknown role') AS "user",
    coalesce(application_name, '') AS application,
    extract(epoch FROM clock_timestamp() - xact_start)::float8 AS age_seconds
FROM pg_stat_activity
WHERE backend_xid IS NOT NULL AND xact_start IS NOT NULL AND pid <> pg_backend_pid()
UNION ALL
SELECT NULL, gid, coalesce(owner, 'an unknown role'), '', extract(epoch FROM clock_timestamp() - prepared)::float8
FROM pg_prepared_xacts
ORDER BY age_seconds DESC
