-- Mark a job as dead and store its error, if this worker still holds it.
UPDATE {job}
SET state = 'dead', ended_at = now(), attempts = %(attempts)s, error = %(error)s, worker = NULL
WHERE position = %(position)s AND taken = %(token)s AND worker = %(worker)s
RETURNING queue
