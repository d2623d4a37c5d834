-- Move dead letters back into an outbox with custom columns, and wake the workers.
WITH gone AS (
    DELETE FROM {dead_letter} WHERE id = ANY (%(ids)s::{id_type}[]) RETURNING original
),
back AS (
    INSERT INTO {table} ({insertable_columns}) OVERRIDING SYSTEM VALUE
    SELECT {original_values} FROM gone
    RETURNING {id} AS id
)
SELECT id, pg_notify({channel_name}, '') FROM back
