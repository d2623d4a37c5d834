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
