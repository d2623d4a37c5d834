-- Present the outbox or its history under the names that the other statements of the reconciliation use.
SELECT
    ({number})::bigint AS number, {id} AS id, {aggregate_type}::text AS kind, {aggregate_id}::text AS key,
    {position}::bigint AS position, {occurred_at} AS occurred_at, {payload} IS NULL AS tombstone,
    {content} AS content, {relayed_at} AS relayed_at
FROM {table}
WHERE {condition}
