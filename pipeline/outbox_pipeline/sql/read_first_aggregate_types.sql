-- Read the aggregate types that contain '.' or '_', in the order of their first rows. Reads the whole table.
SELECT aggregate_type FROM {table} WHERE aggregate_type ~ '[._]' GROUP BY aggregate_type ORDER BY min(position)
