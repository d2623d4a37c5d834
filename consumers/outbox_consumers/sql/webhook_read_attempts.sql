-- Read the attempts of an endpoint before a position, the newest first. A filter that is NULL matches all.
SELECT position, at, endpoint, event_id, event_type, attempt, outcome, status, seconds, detail
FROM {attempt}
WHERE endpoint = %(name)s
  AND (%(before)s::bigint IS NULL OR position < %(before)s)
  AND (%(event_id)s::uuid IS NULL OR event_id = %(event_id)s)
  AND (NOT %(failed)s OR outcome <> 'delivered')
ORDER BY position DESC
LIMIT %(limit)s
