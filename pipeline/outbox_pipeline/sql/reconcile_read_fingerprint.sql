-- Read a digest of the row with a number, or NULL if there is none.
SELECT min(encode(sha256(textsend(concat_ws(' ', id, key, extract(epoch FROM occurred_at), encode(content, 'hex')))), 'hex'))
FROM ({rows}) AS o
WHERE number = %(number)s::bigint
