-- Read all events of an outbox for a test, in forms that every driver returns alike.
SELECT CAST(to_jsonb(event) AS text), CAST(extract(epoch FROM occurred_at) * 1000000 AS bigint),
       pg_typeof(payload) = CAST('bytea' AS regtype)
FROM {table} AS event
ORDER BY position
