-- Replace the row ids of a shard's batch that is not in the topics; rows left out are read again.
UPDATE {batch} SET ids = %(ids)s::{id_type}[] WHERE shard = %(shard)s AND n = %(n)s
