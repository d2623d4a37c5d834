-- Find the rows of a topic's records by id, key and digest (in hex), in a table without an index on the id.
SELECT array_agg(o.number), array_agg(r.place - 1)
FROM unnest(%(ids)s::{id_type}[], string_to_array(%(keys)s::text, ','), string_to_array(%(digests)s::text, ','))
    WITH ORDINALITY AS r (id, key, digest, place)
JOIN ({rows}) AS o ON o.id = r.id
WHERE o.number BETWEEN %(first)s::bigint AND %(last)s::bigint
    AND replace(%(template)s::text, '{{aggregate_type}}', coalesce(o.kind, '')) = %(topic)s::text
    AND (r.key IS NULL OR r.key = encode(convert_to(coalesce(o.key, ''), 'UTF8'), 'hex'))
    AND coalesce(nullif(r.digest, '') = encode(sha256(nullif(o.content, '')), 'hex'), true)
