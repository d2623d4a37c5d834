-- Drop the outbox or a table beside it, with every row in it. Needs ownership of the table.
DROP TABLE {table}
