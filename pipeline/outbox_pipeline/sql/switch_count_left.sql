-- Count the rows up to a position.
SELECT count(*) FROM {rows} AS o WHERE position <= %(until)s
