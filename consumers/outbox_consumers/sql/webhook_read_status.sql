-- Read the state and backlog of every endpoint.
SELECT name, url, events, secret, state, failures, last_error, waiting, dead, oldest_waiting_seconds
FROM {status}
ORDER BY name
