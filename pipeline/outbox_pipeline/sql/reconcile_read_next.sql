-- Read the lowest number of a row above a number.
SELECT min(number) FROM ({rows}) AS o WHERE number > %(after)s::bigint
