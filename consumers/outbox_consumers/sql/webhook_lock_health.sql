-- Lock and read the endpoints whose health is about to change.
-- These are the ones that just failed, and the ones that just succeeded after earlier failures.
SELECT name, url, state, failures, failing_since, last_error, not_before
FROM {endpoint}
WHERE name = ANY(%(failed)s::text[]) OR (name = ANY(%(names)s::text[]) AND failures > 0)
ORDER BY name
FOR NO KEY UPDATE
