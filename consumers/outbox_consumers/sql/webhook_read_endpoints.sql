-- Read the URLs and secret references of these endpoints.
SELECT name, url, secret, previous_secret, previous_until FROM {endpoint} WHERE name = ANY(%(names)s::text[])
