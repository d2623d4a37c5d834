-- List parked events, those of one key in the order in which they will be handled. A filter that is NULL matches all.
-- If `whole` is false, payload and headers are left out, and long keys and types are truncated.
SELECT position, left(consumer, -length(%(suffix)s)) AS consumer, event_id, topic, partition, "offset", attempts,
       CASE WHEN %(whole)s THEN event_type ELSE substring(event_type FOR 2000) END AS event_type,
       CASE WHEN %(whole)s THEN key ELSE substring(key FOR 2000) END AS key,
       CASE WHEN %(whole)s THEN payload END AS payload,
       CASE WHEN %(whole)s THEN headers END AS headers,
       created_at AS first_failed_at, ended_at AS last_failed_at, error
FROM {job}
WHERE right(consumer, length(%(suffix)s)) = %(suffix)s
  AND (%(consumer)s::text IS NULL OR consumer = %(consumer)s || %(suffix)s)
  AND (%(event_type)s::text IS NULL OR event_type = %(event_type)s)
  AND (%(key)s::bytea IS NULL OR key = %(key)s)
  AND (%(event_id)s::uuid IS NULL OR event_id = %(event_id)s)
  AND (%(since)s::timestamptz IS NULL OR ended_at >= %(since)s)
  AND (%(error)s::text IS NULL OR position(%(error)s IN error) > 0)
  AND (%(position)s::bigint IS NULL OR position = %(position)s)
  AND position > %(after)s
ORDER BY position
LIMIT %(limit)s
