-- Add an endpoint.
-- If it exists with the same secret and `replace` is set, update its URL and event types instead.
INSERT INTO {endpoint} AS e (name, url, events, secret)
VALUES (%(name)s, %(url)s, %(events)s, %(secret)s)
ON CONFLICT (name) DO UPDATE SET url = excluded.url, events = excluded.events
WHERE e.secret = excluded.secret AND (%(replace)s OR (e.url, e.events) = (excluded.url, excluded.events))
