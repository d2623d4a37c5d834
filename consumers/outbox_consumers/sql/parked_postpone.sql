-- Record a failed attempt of a parked event and when the next one is due, unless it was taken again.
UPDATE {job}
SET state = CASE state WHEN 'ready' THEN 'later' ELSE state END, taken = 0, attempts = %(attempts)s,
    error = %(error)s, ended_at = now(), due_at = now() + make_interval(secs => %(delay)s)
WHERE position = %(position)s AND taken = %(token)s
