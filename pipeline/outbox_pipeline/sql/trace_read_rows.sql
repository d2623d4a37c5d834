-- Read the newest rows with an id or a key, and the transactions that wrote them; reads the whole table unless an id is given.
SELECT
    {id}::text, {aggregate_type}, {aggregate_id}, {event_type}::text, {occurred_at}, {position},
    o.xmin::text::bigint, {relayed_at}::timestamptz, {cause}::text
FROM {table} AS o
WHERE (%(id)s::{id_type} IS NULL OR {id} = %(id)s::{id_type})
    AND (%(key)s::text IS NULL OR {aggregate_id} = %(key)s)
    AND (%(aggregate_type)s::text IS NULL OR {aggregate_type} = %(aggregate_type)s)
    AND coalesce({occurred_at} >= %(since)s::timestamptz, true)
ORDER BY 6 DESC, 5 DESC
LIMIT %(limit)s
