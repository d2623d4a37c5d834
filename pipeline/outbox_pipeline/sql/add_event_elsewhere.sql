-- Write one event into an outbox with custom columns, in the caller's transaction. Needs INSERT on the table.
INSERT INTO {table} ({columns}) VALUES ({values})
