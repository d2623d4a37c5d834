-- Read the ids of the rows up to a position that meet a condition.
SELECT {id} FROM {table}
WHERE {position} <= %(last)s AND (
    {condition}
)
