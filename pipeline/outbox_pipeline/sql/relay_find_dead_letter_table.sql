-- Return a row if the table of dead letters exists.
SELECT WHERE to_regclass(%(table)s) IS NOT NULL
