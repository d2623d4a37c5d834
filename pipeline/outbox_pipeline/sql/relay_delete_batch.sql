-- Delete the rows of a published batch.
DELETE FROM {table}
WHERE {id} = ANY ((SELECT ids FROM {batch} WHERE shard = %(shard)s AND n = %(n)s)::{id_type}[])
