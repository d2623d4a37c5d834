-- Delete one batch of old dedup keys. Needs SELECT and DELETE on the table.
DELETE FROM {table}
WHERE written_at < %(before)s
    AND key_hash = ANY (ARRAY(SELECT key_hash FROM {table} WHERE written_at < %(before)s LIMIT %(rows)s))
