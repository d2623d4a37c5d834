-- Count the rows up to a number.
SELECT count(*) FROM ({rows}) AS o WHERE number <= %(last)s::bigint
