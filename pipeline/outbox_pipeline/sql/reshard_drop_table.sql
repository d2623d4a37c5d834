-- Take the outbox out of a publication; its slot still sends the rows committed before. Needs ownership of it.
ALTER PUBLICATION {publication} DROP TABLE {table}
