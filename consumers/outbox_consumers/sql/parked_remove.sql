-- Delete a parked event, unless it was taken again or is no longer the head of its queue.
DELETE FROM {job}
WHERE position = %(position)s AND taken = %(token)s AND state NOT IN ('new', 'waiting')
RETURNING queue
