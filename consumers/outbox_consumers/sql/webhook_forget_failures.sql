-- Forget the failures of an endpoint that is gone or is about to get another URL, and reactivate it unless it is paused.
UPDATE {endpoint}
SET state = CASE WHEN state = 'paused' THEN state ELSE 'active' END,
    failures = 0, failing_since = NULL, last_error = '', not_before = NULL
WHERE name = %(name)s AND secret = %(secret)s AND (state = 'gone' OR url <> %(url)s)
