-- Writing events, and the table of their deduplication keys.

-- name: add_event
-- Write one event into the outbox, in the caller's transaction. Needs INSERT on the table.
-- The lists come from the columns of the contract (inserts.py).
INSERT INTO {table} (
    {columns}
) VALUES (
    {values}
)

-- name: add_event_elsewhere
-- Write one event into an outbox with custom columns, in the caller's transaction. Needs INSERT on the table.
INSERT INTO {table} ({columns}) VALUES ({values})

-- name: add_event_once
-- Write one event unless its dedup key is known, and return a row if it was written. Needs INSERT on both tables.
-- If another transaction holds the key, this waits for its end.
WITH new_key AS (
    INSERT INTO {dedup} (key_hash) VALUES (CAST(%(key_hash)s AS bytea)) ON CONFLICT DO NOTHING RETURNING 1
), written AS (
    INSERT INTO {table} ({columns}) SELECT {values} FROM new_key
)
SELECT 1 FROM new_key

-- name: add_events
-- Write many events in the order given, in the caller's transaction. Needs INSERT on the table.
-- INSERT ... SELECT gives every row a position of its own in the log (COPY does not).
-- The lists come from the columns of the contract (inserts.py).
INSERT INTO {table} (
    {columns}
)
SELECT {values}
FROM unnest({arrays}) WITH ORDINALITY AS e ({elements}, place)
ORDER BY e.place

-- name: dedup_create
-- Create the table of the dedup keys that writers have used, as hashes. Needs CREATE on the schema.
CREATE TABLE {table} (
    key_hash bytea PRIMARY KEY,
    written_at timestamptz NOT NULL DEFAULT clock_timestamp()
)

-- name: dedup_create_index
-- Index the dedup keys by age, for pruning.
CREATE INDEX ON {table} (written_at)

-- name: dedup_prune
-- Delete one batch of old dedup keys. Needs SELECT and DELETE on the table.
DELETE FROM {table}
WHERE written_at < %(before)s
    AND key_hash = ANY (ARRAY(SELECT key_hash FROM {table} WHERE written_at < %(before)s LIMIT %(rows)s))

-- name: dedup_read
-- Read which of these roles exist and may not write dedup keys, and whether this role may prune them. Catalogs only; the table need not exist.
SELECT
    ARRAY(
        SELECT r.rolname::text FROM pg_roles AS r
        WHERE r.rolname = ANY(%(roles)s::text[]) AND NOT r.rolsuper
            AND has_table_privilege(r.oid, c.oid, 'INSERT') IS NOT TRUE
            AND (c.oid IS NOT NULL OR r.rolname <> current_user)
        ORDER BY 1
    ) AS lacking,
    has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'DELETE') AS may_prune
FROM (SELECT) AS always
LEFT JOIN pg_namespace AS n ON n.nspname = %(schema)s
LEFT JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = %(table)s

-- name: remove_events
-- Delete events that this transaction has written, so that they exist only in the WAL. Does nothing if a relay is set up, because it reads the table. Needs DELETE and SELECT (id) on the table.
DELETE FROM {table}
WHERE id = ANY (CAST(%(ids)s AS uuid[])) AND to_regclass(%(relay_settings)s) IS NULL

-- name: written_events
-- Read all events of an outbox for a test, in forms that every driver returns alike.
SELECT CAST(to_jsonb(event.*) AS text), CAST(extract(epoch FROM occurred_at) * 1000000 AS bigint),
       pg_typeof(payload) = CAST('bytea' AS regtype)
FROM {table} AS event
ORDER BY position
