-- Read which of the given ids are in the outbox.
SELECT {id} FROM {table} WHERE {id} = ANY (%(ids)s::{id_type}[])
