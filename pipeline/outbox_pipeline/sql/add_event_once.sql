-- Write one event unless its dedup key is known, and return a row if it was written. Needs INSERT on both tables.
-- If another transaction holds the key, this waits for its end.
WITH new_key AS (
    INSERT INTO {dedup} (key_hash) VALUES (CAST(%(key_hash)s AS bytea)) ON CONFLICT DO NOTHING RETURNING 1
), written AS (
    INSERT INTO {table} ({columns}) SELECT {values} FROM new_key
)
SELECT 1 FROM new_key
