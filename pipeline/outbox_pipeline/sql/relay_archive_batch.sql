-- Move the rows of a published batch to the history, in one statement.
WITH gone AS (
    DELETE FROM {table}
    WHERE {id} = ANY ((SELECT ids FROM {batch} WHERE shard = %(shard)s AND n = %(n)s)::{id_type}[])
    RETURNING *
)
INSERT INTO {history} ({columns})
SELECT {columns} FROM gone
