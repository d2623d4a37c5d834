-- Read the age of the row with the lowest id, in seconds, or NULL if ids are not ordered by time.
-- Needs SELECT on the table; takes an ACCESS SHARE lock; uses the primary key.
SELECT CASE WHEN {ordered} THEN extract(epoch FROM clock_timestamp() - {occurred_at}) END AS seconds
FROM {table} ORDER BY {id} LIMIT 1
