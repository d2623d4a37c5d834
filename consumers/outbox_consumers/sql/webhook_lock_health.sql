-- Lock and read the health of the endpoints for which it changes: those that failed now, or answered now and failed before.
SELECT name, state, failures, failing_since, last_error, not_before
FROM {endpoint}
WHERE name = ANY(%(failed)s::text[]) OR (name = ANY(%(names)s::text[]) AND failures > 0)
ORDER BY name
FOR NO KEY UPDATE
