-- Move the rows that were set aside as published back into the outbox.
WITH back AS (DELETE FROM {legacy} RETURNING *)
INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM back
