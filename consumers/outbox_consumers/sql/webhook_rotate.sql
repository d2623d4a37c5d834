-- Give an endpoint a new secret; the one before it signs as well for the overlap. If it has that secret already, only the overlap is set.
UPDATE {endpoint}
SET previous_secret = CASE
        WHEN secret <> %(secret)s THEN secret WHEN previous_until > now() THEN previous_secret
    END,
    previous_until = now() + %(overlap)s::interval,
    secret = %(secret)s
WHERE name = %(name)s
