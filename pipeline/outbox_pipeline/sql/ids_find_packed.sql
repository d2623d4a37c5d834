-- Look up ids by their packed 16-byte form in a range of pages, and return the text of each. If `since` is set, older events are ignored. Reads the whole range.
SELECT {packed_id} AS packed, {id}::text AS text
FROM {table}
WHERE ctid >= %(from_row)s::tid AND ctid < %(to_row)s::tid AND {packed_id} = ANY (%(ids)s::bytea[])
    AND (%(since)s::timestamptz IS NULL OR {occurred_at} >= %(since)s::timestamptz)
