-- Bounded waits for table locks.

-- name: read_lock_holders
-- Read the other transactions that hold a lock on some tables or their partitions: strongest lock first, then oldest first. Takes no lock on a table.
WITH RECURSIVE family AS (
    SELECT to_regclass(name)::oid AS oid FROM unnest(%(tables)s::text[]) AS name
    UNION
    SELECT i.inhrelid FROM pg_inherits AS i JOIN family AS f ON i.inhparent = f.oid
),
held AS MATERIALIZED (
    SELECT * FROM pg_locks WHERE granted AND pid IS DISTINCT FROM pg_backend_pid()
)
SELECT
    l.virtualtransaction AS transaction,
    l.mode,
    l.pid,
    p.gid,
    coalesce(a.usename::text, p.owner::text, '') AS "user",
    coalesce(nullif(a.application_name, ''), nullif(a.backend_type, 'client backend'), '') AS application,
    extract(epoch FROM clock_timestamp() - coalesce(a.xact_start, p.prepared))::float8 AS age_seconds
FROM held AS l
JOIN family AS f ON f.oid = l.relation
LEFT JOIN pg_stat_activity AS a ON a.pid = l.pid
LEFT JOIN held AS x ON l.pid IS NULL AND x.virtualtransaction = l.virtualtransaction AND x.locktype = 'transactionid'
LEFT JOIN pg_prepared_xacts AS p ON p.transaction = x.transactionid
WHERE l.locktype = 'relation'
    AND l.mode <> 'SIReadLock'
    AND (l.pid IS NOT NULL OR p.gid IS NOT NULL)
    AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
ORDER BY l.mode = 'AccessShareLock', l.mode = 'RowShareLock', age_seconds DESC NULLS LAST

-- name: set_transaction_lock_timeout
-- Limit how long each statement of this transaction waits for a lock.
SELECT set_config('lock_timeout', %(milliseconds)s, true)
