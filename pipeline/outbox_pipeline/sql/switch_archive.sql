-- Move rows that the connector has published to the history, in one statement.
WITH gone AS (
    DELETE FROM {table} WHERE {id} = ANY (%(ids)s::{id_type}[]) RETURNING *
)
INSERT INTO {history} ({columns})
SELECT {columns} FROM gone
