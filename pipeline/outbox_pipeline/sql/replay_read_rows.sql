-- Read the rows of a selection in the order of their positions, or of their times; reads the whole table unless ids are given.
SELECT
    id::text, aggregate_type, aggregate_id, event_type, event_version::text, {payload_on_the_wire} AS payload,
    occurred_at::text, traceparent, correlation_id, causation_id, headers::text
FROM {rows} AS o
WHERE (%(ids)s::{id_type}[] IS NULL OR id = ANY (%(ids)s::{id_type}[]))
    AND (%(since)s::timestamptz IS NULL OR occurred_at >= %(since)s)
    AND (%(until)s::timestamptz IS NULL OR occurred_at < %(until)s::timestamptz)
    AND (%(aggregate_type)s::text IS NULL OR aggregate_type = %(aggregate_type)s)
    AND (%(aggregate_id)s::text IS NULL OR aggregate_id = %(aggregate_id)s)
ORDER BY o.position, o.occurred_at
