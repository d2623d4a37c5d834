-- Count the rows with the given ids, and read their lowest and highest position. If `before` is set, only lower positions count.
SELECT count(*), min({position}), max({position})
FROM {table}
WHERE {id} = ANY (%(ids)s::{id_type}[]) AND (%(before)s::bigint IS NULL OR {position} < %(before)s)
