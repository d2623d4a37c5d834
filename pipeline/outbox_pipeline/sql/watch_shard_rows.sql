-- Read the newest rows of the outbox, and keep those of one shard. The limit is applied first; otherwise an empty shard would cause a full scan.
SELECT * FROM (SELECT *, xmin FROM {table} ORDER BY {id} DESC LIMIT {newest}) AS newest WHERE {of_shard}
