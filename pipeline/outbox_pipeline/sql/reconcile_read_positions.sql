-- Read the positions of the rows with these ids, each with the index of its id in the list.
SELECT r.place - 1, o.position
FROM unnest(%(ids)s::{id_type}[]) WITH ORDINALITY AS r (id, place)
JOIN (SELECT {id} AS id, {position} AS position FROM {table}) AS o ON o.id = r.id
