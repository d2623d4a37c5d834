-- Read an outbox with custom columns under the contract's column names. `headers` is a JSON array with the text of each further column that the record needs.
SELECT
    {id} AS id, {aggregate_type} AS aggregate_type, {aggregate_id} AS aggregate_id, {event_type} AS event_type,
    NULL AS event_version, {payload} AS payload, {occurred_at} AS occurred_at, {position} AS position,
    NULL AS traceparent, NULL AS correlation_id, NULL AS causation_id,
    to_json(CAST(ARRAY[{texts}] AS text[])) AS headers
FROM {table}
