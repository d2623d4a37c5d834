-- Read which of the given ids are in a table. If `since` is set, older events are ignored.
SELECT {id} FROM {table}
WHERE {id} = ANY (%(ids)s::{id_type}[]) AND (%(since)s::timestamptz IS NULL OR {occurred_at} >= %(since)s::timestamptz)
