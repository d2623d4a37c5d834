-- Delete events that this transaction has written, so that they exist only in the WAL. Does nothing if a relay is set up, because it reads the table. Needs DELETE and SELECT (id) on the table.
DELETE FROM {table}
WHERE id = ANY (CAST(%(ids)s AS uuid[])) AND to_regclass(%(relay_settings)s) IS NULL
