-- Read the number of relay workers, the shards that are owned, those owned by this session, and whether the connector's slot exists. Reads pg_locks.
SELECT
    count(*) FILTER (WHERE objid = 0) AS workers,
    coalesce(array_agg(objid::bigint - 1) FILTER (WHERE objid > 0), ARRAY[]::bigint[]) AS held,
    coalesce(array_agg(objid::bigint - 1) FILTER (WHERE objid > 0 AND pid = pg_backend_pid()), ARRAY[]::bigint[]) AS mine,
    EXISTS (SELECT FROM pg_replication_slots WHERE slot_name ~ ('^' || %(slot)s || '(_[0-9]+of[0-9]+)?$')) AS slot
FROM pg_locks
WHERE locktype = 'advisory' AND objsubid = 2 AND granted
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND classid::bigint = (hashtext(%(lock)s)::bigint & 4294967295)
