-- Remove all rows of these tables.
TRUNCATE {tables}
