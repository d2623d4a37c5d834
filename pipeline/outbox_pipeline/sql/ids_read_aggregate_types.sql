-- Read the aggregate types that occur in a table of events. Reads the whole table.
SELECT DISTINCT {aggregate_type} FROM {table} WHERE {aggregate_type} IS NOT NULL
