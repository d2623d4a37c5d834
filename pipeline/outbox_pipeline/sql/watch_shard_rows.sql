-- Read those of the newest rows that belong to a shard. The limit comes first, or a shard without rows would read all.
SELECT * FROM (SELECT *, xmin FROM {table} ORDER BY {id} DESC LIMIT {newest}) AS newest WHERE {of_shard}
