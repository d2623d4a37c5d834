-- Give an endpoint a new secret. Requests are also signed with the previous secret until the overlap ends.
-- If the endpoint already has this secret, only the overlap is updated.
UPDATE {endpoint}
SET previous_secret = CASE
        WHEN secret <> %(secret)s THEN secret WHEN previous_until > now() THEN previous_secret
    END,
    previous_until = now() + %(overlap)s::interval,
    secret = %(secret)s
WHERE name = %(name)s
