-- Count those of these rows that are before a position, and read their lowest and highest position.
SELECT count(*), min({position}), max({position})
FROM {table}
WHERE {id} = ANY (%(ids)s::{id_type}[]) AND (%(before)s::bigint IS NULL OR {position} < %(before)s)
