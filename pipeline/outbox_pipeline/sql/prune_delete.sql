-- Delete the old rows that may be deleted from a range of pages, and return their number and their total size in bytes.
WITH gone AS (
    DELETE FROM {table} AS o
    WHERE ctid >= %(from_row)s::tid AND ctid < %(to_row)s::tid AND {moment} < %(before)s AND ({deletable})
    RETURNING pg_column_size(o.*) AS bytes
)
SELECT count(*) AS rows, coalesce(sum(bytes), 0)::bigint AS bytes FROM gone
