-- Read the endpoints that subscribe to any of these event types, and keep them from being removed before their new jobs are committed.
SELECT name, events FROM {endpoint}
WHERE state <> 'gone' AND EXISTS (SELECT FROM unnest(events) AS kind WHERE convert_to(kind, 'UTF8') = ANY(%(types)s::bytea[]))
FOR KEY SHARE
