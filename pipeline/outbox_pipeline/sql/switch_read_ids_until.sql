-- Read some ids of the rows up to a position.
SELECT {id} FROM {table} WHERE {position} <= %(until)s::bigint LIMIT %(limit)s
