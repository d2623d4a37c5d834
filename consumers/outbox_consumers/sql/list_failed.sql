-- List one kind of failed event: dead letters, dead jobs or parked events. A filter that is NULL matches all.
-- If `whole` is false, payload and headers are left out, and long keys and types are truncated.
-- Dead jobs are listed in the order in which they died, the others by position.
SELECT kind, position, consumer, event_id, topic, partition, "offset", attempts,
       CASE WHEN %(whole)s THEN event_type ELSE substring(event_type FOR 2000) END AS event_type,
       CASE WHEN %(whole)s THEN key ELSE substring(key FOR 2000) END AS key,
       CASE WHEN %(whole)s THEN payload END AS payload,
       CASE WHEN %(whole)s THEN headers END AS headers,
       first_failed_at, last_failed_at, COALESCE(error, '') AS error
FROM (
    SELECT 'event' AS kind, consumer, position, event_id, topic, partition, "offset", attempts,
           event_type, key, payload, headers, error, first_failed_at, last_failed_at
    FROM {dead_letter}
    WHERE %(kind)s = 'event' AND position > %(after)s
    UNION ALL
    SELECT %(kind)s, CASE WHEN %(kind)s = 'job' THEN consumer ELSE left(consumer, -length(%(suffix)s)) END,
           position, event_id, topic, partition, "offset", attempts,
           event_type, key, payload, headers, error, created_at, ended_at
    FROM {job}
    WHERE %(kind)s = 'job' AND state = 'dead' AND (ended_at, position) > (%(after_time)s, %(after)s)
       OR %(kind)s = 'parked' AND right(consumer, length(%(suffix)s)) = %(suffix)s AND position > %(after)s
) AS failed
WHERE (%(consumer)s::text IS NULL OR consumer = %(consumer)s)
  AND (%(event_type)s::text IS NULL OR event_type = %(event_type)s)
  AND (%(key)s::bytea IS NULL OR key = %(key)s)
  AND (%(event_id)s::uuid IS NULL OR event_id = %(event_id)s)
  AND (%(since)s::timestamptz IS NULL OR last_failed_at >= %(since)s)
  AND (%(error)s::text IS NULL OR position(%(error)s IN error) > 0)
  AND (%(position)s::bigint IS NULL OR position = %(position)s)
ORDER BY CASE WHEN %(kind)s = 'job' THEN last_failed_at END, position
LIMIT %(limit)s
