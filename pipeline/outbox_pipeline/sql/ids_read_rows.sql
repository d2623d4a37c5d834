-- Read the event ids in a range of pages, grouped by their last byte. Optional filters: event types, earliest time.
SELECT get_byte({packed_id}, 15) & 127 AS bucket, string_agg({packed_id}, ''::bytea) AS packed
FROM {table}
WHERE ctid >= %(from_row)s::tid AND ctid < %(to_row)s::tid
    AND (%(since)s::timestamptz IS NULL OR {occurred_at} >= %(since)s::timestamptz)
    AND (cardinality(%(types)s::text[]) = 0 OR {event_type} = ANY (%(types)s::text[]))
GROUP BY 1
