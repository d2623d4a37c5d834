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
