-- The outbox's dead letters: rows that can never be published.

-- name: relay_add_dead_letter
-- Move a row that can never be published to the dead letters.
WITH gone AS (
    DELETE FROM {table} WHERE id = %(id)s RETURNING *
)
INSERT INTO {dead_letter} AS d (
    id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at, position,
    traceparent, correlation_id, causation_id, headers{header_columns}, cause, attempts, blocks
)
SELECT
    id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at, position,
    traceparent, correlation_id, causation_id, headers{header_columns}, %(cause)s, %(attempts)s, %(blocks)s
FROM gone
ON CONFLICT (id) DO UPDATE SET
    cause = excluded.cause, attempts = d.attempts + excluded.attempts, failed_at = now(), blocks = excluded.blocks

-- name: relay_add_dead_letter_adopted
-- Move a row that can never be published to the dead letters, from an outbox with custom columns.
WITH gone AS (
    DELETE FROM {table} WHERE {id} = %(id)s
    RETURNING
        {id} AS id, {aggregate_type} AS aggregate_type, {aggregate_id} AS aggregate_id, {event_type} AS event_type,
        {occurred_at} AS occurred_at, {position} AS position, {payload} AS payload,
        jsonb_object(ARRAY[{column_names}], CAST(ARRAY[{columns}] AS text[])) AS original
)
INSERT INTO {dead_letter} AS d (
    id, aggregate_type, aggregate_id, event_type, occurred_at, position, payload_bytes, original, cause, attempts, blocks
)
SELECT
    id, aggregate_type, aggregate_id, event_type, occurred_at, position, octet_length({payload_on_the_wire}),
    original, %(cause)s, %(attempts)s, %(blocks)s
FROM gone
ON CONFLICT (id) DO UPDATE SET
    cause = excluded.cause, attempts = d.attempts + excluded.attempts, failed_at = now(), blocks = excluded.blocks

-- name: relay_blocked_condition
-- The condition that a dead letter of the same aggregate blocks the outbox row `o`. Other statements embed it.
EXISTS (
    SELECT FROM {dead_letter} AS d
    WHERE d.blocks AND d.aggregate_type = o.aggregate_type AND d.aggregate_id = o.aggregate_id
        AND d.position <= o.position
)

-- name: relay_count_blocked
-- Count the rows that are blocked by a dead letter of the same aggregate.
SELECT count(*) FROM {rows} AS o WHERE {blocked}

-- name: relay_count_dead_letters
-- Count all dead letters, or only those from the last `seconds` seconds.
SELECT count(*) FROM {dead_letter}
WHERE %(seconds)s::float8 IS NULL OR failed_at >= now() - make_interval(secs => %(seconds)s::float8)

-- name: relay_create_blocking_index
-- Create the index that finds the aggregates blocked by a dead letter. Blocks writes to the dead letters while it is built.
CREATE INDEX {blocking_index} ON {dead_letter} (aggregate_type, aggregate_id) WHERE blocks

-- name: relay_create_dead_letter
-- Create the table of rows that can never be published; every column is nullable, so that invalid rows fit. Needs CREATE on the schema.
CREATE TABLE {dead_letter} (
    id uuid NOT NULL PRIMARY KEY,
    aggregate_type text,
    aggregate_id text,
    event_type text,
    event_version integer,
    payload {payload_type},
    occurred_at timestamptz,
    position bigint NOT NULL,
    traceparent text,
    correlation_id text,
    causation_id text,
    headers jsonb,{header_column_definitions}
    cause text NOT NULL,
    attempts integer NOT NULL,
    failed_at timestamptz NOT NULL DEFAULT now(),
    blocks boolean NOT NULL
)

-- name: relay_create_dead_letter_adopted
-- Create the table of rows that can never be published, for an outbox with custom columns; `original` holds the text of each column. Needs CREATE on the schema.
CREATE TABLE {dead_letter} (
    id {id_type} NOT NULL PRIMARY KEY,
    aggregate_type text,
    aggregate_id text,
    event_type text,
    occurred_at timestamptz,
    position bigint NOT NULL,
    payload_bytes integer,
    original jsonb NOT NULL,
    cause text NOT NULL,
    attempts integer NOT NULL,
    failed_at timestamptz NOT NULL DEFAULT now(),
    blocks boolean NOT NULL
)

-- name: relay_discard_dead_letters
-- Delete dead letters; later events of their aggregates are published without them.
DELETE FROM {dead_letter} WHERE id = ANY (%(ids)s::{id_type}[]) RETURNING id

-- name: relay_find_dead_letter_table
-- Return a row if the table of dead letters exists.
SELECT WHERE to_regclass(%(table)s) IS NOT NULL

-- name: relay_list_dead_letters
-- List the rows that can never be published, oldest first, with long texts truncated. Payloads are read only if their sizes are requested.
SELECT
    id::text, substring(aggregate_type FOR 2000) AS aggregate_type, substring(aggregate_id FOR 2000) AS aggregate_id,
    substring(event_type FOR 2000) AS event_type,
    CASE WHEN %(sizes)s THEN {payload_bytes} END AS payload_bytes,
    CASE WHEN occurred_at BETWEEN '0001-01-03' AND '9999-12-30' THEN occurred_at END AS occurred_at,
    failed_at, attempts, blocks, substring(cause FOR 8000) AS cause, microseconds || '-' || position AS cursor
FROM (
    SELECT *
    FROM {dead_letter}, LATERAL (SELECT (extract(epoch FROM failed_at) * 1000000)::bigint AS microseconds) AS failed
    WHERE (%(id)s::{id_type} IS NULL OR id = %(id)s) AND (%(aggregate_id)s::text IS NULL OR aggregate_id = %(aggregate_id)s)
      AND (microseconds, position) > (%(after_time)s, %(after)s)
    ORDER BY failed_at, position
    LIMIT %(limit)s
) AS page
ORDER BY failed_at, position

-- name: relay_retry_dead_letters
-- Move dead letters back into the outbox with their ids and positions, and wake the workers.
WITH gone AS (
    DELETE FROM {dead_letter} WHERE id = ANY (%(ids)s::uuid[]) RETURNING *
),
back AS (
    INSERT INTO {table} (
        id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at, position,
        traceparent, correlation_id, causation_id, headers{header_columns}
    )
    OVERRIDING SYSTEM VALUE
    SELECT
        id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at, position,
        traceparent, correlation_id, causation_id, headers{header_columns}
    FROM gone
    RETURNING id
)
SELECT id, pg_notify({channel_name}, '') FROM back

-- name: relay_retry_dead_letters_adopted
-- Move dead letters back into an outbox with custom columns, and wake the workers.
WITH gone AS (
    DELETE FROM {dead_letter} WHERE id = ANY (%(ids)s::{id_type}[]) RETURNING original
),
back AS (
    INSERT INTO {table} ({insertable_columns}) OVERRIDING SYSTEM VALUE
    SELECT {original_values} FROM gone
    RETURNING {id} AS id
)
SELECT id, pg_notify({channel_name}, '') FROM back
