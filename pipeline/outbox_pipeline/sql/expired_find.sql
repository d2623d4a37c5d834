-- Return one row if the table of expired records exists. Takes no lock.
SELECT WHERE to_regclass(%(table)s) IS NOT NULL
