-- Make the failed jobs of an endpoint due at once.
UPDATE {job} SET due_at = now() WHERE consumer = {consumer} AND state = 'later' AND topic = %(name)s
