-- Replace the row ids of a shard's unpublished batch. Rows that are left out stay in the outbox for a later batch.
UPDATE {batch} SET ids = %(ids)s::{id_type}[] WHERE shard = %(shard)s AND n = %(n)s
