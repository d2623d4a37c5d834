-- Read the aggregate types of the rows that match the filters. A NULL filter is ignored; without filters, the whole table is read.
SELECT DISTINCT {aggregate_type}
FROM {table}
WHERE (%(ids)s::{id_type}[] IS NULL OR {id} = ANY (%(ids)s::{id_type}[]))
    AND (%(since)s::timestamptz IS NULL OR {occurred_at} >= %(since)s::timestamptz)
    AND (%(until)s::timestamptz IS NULL OR {occurred_at} < %(until)s::timestamptz)
    AND (%(aggregate_type)s::text IS NULL OR {aggregate_type} = %(aggregate_type)s)
    AND (%(aggregate_id)s::text IS NULL OR {aggregate_id} = %(aggregate_id)s)
