-- Read the UUIDv7 below which the inbox may have forgotten ids of a consumer, or of any if that is NULL.
-- An entry without a consumer applies to all.
SELECT uuid_send(before_id) FROM {journal}
WHERE action = 'dropped' AND (consumer = %(consumer)s) IS NOT FALSE
ORDER BY before_id DESC LIMIT 1
