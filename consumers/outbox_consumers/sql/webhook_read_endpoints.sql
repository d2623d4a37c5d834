-- Read where these endpoints are and which secrets sign for them.
SELECT name, url, secret, previous_secret, previous_until FROM {endpoint} WHERE name = ANY(%(names)s::text[])
