-- Read the numbers of the rows with these ids.
SELECT array_agg(number) FROM ({rows}) AS o WHERE id = ANY (%(ids)s::{id_type}[])
