-- Look up ids by their packed 16-byte form, and return the text of each. Reads the whole table.
SELECT {packed_id} AS packed, {id}::text AS text FROM {table} WHERE {packed_id} = ANY (%(ids)s::bytea[])
