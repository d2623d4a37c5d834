-- Add an endpoint. One that exists gets the URL and event types, if it is to be replaced and has this secret.
INSERT INTO {endpoint} AS e (name, url, events, secret)
VALUES (%(name)s, %(url)s, %(events)s, %(secret)s)
ON CONFLICT (name) DO UPDATE SET url = excluded.url, events = excluded.events
WHERE e.secret = excluded.secret AND (%(replace)s OR (e.url, e.events) = (excluded.url, excluded.events))
