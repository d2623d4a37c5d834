-- Delete an endpoint. Waits for transactions that add jobs for it.
DELETE FROM {endpoint} WHERE name = %(name)s
