-- Store the health of an endpoint.
UPDATE {endpoint}
SET state = %(state)s, failures = %(failures)s, failing_since = %(failing_since)s,
    last_error = %(last_error)s, not_before = %(not_before)s
WHERE name = %(name)s
