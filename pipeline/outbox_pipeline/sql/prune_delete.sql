-- Delete a small batch of rows by id, and return their number and their total size in bytes.
WITH gone AS (
    DELETE FROM {table} AS o WHERE {id} = ANY (%(ids)s::{id_type}[]) RETURNING pg_column_size(o.*) AS bytes
)
SELECT count(*) AS rows, coalesce(sum(bytes), 0)::bigint AS bytes FROM gone
