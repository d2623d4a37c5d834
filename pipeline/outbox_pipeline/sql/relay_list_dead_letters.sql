-- List the rows that can never be published, oldest first.
SELECT
    id::text, aggregate_type, aggregate_id, event_type, {payload_bytes} AS payload_bytes,
    occurred_at, failed_at, attempts, blocks, cause
FROM {dead_letter}
WHERE (%(id)s::{id_type} IS NULL OR id = %(id)s) AND (%(aggregate_id)s::text IS NULL OR aggregate_id = %(aggregate_id)s)
ORDER BY failed_at, position
LIMIT %(limit)s
