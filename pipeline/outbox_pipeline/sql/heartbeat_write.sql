-- Replace a shard's row in the heartbeat table; return the new id and a WAL position at or before the new row. Needs SELECT, INSERT and DELETE.
-- Counting the deleted rows makes the DELETE run first, so that the INSERT is the last change of the transaction.
WITH older AS (DELETE FROM {table} WHERE shard = %(shard)s RETURNING id),
log AS MATERIALIZED (SELECT count(*), pg_current_wal_insert_lsn() AS position FROM older),
added AS (INSERT INTO {table} (id, shard) SELECT gen_random_uuid(), %(shard)s FROM log RETURNING id)
SELECT added.id, CAST(log.position AS text) FROM added, log
