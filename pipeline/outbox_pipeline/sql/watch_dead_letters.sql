-- Count the outbox's dead letters: all, those that RabbitMQ could not route, and those that block their aggregates (each up to `limit`). List the newest ids.
SELECT jsonb_build_object(
    'dead_letters', (SELECT count(*) FROM (SELECT FROM {dead_letter} LIMIT %(limit)s) AS d),
    'unroutable', (
        SELECT count(*) FROM (SELECT cause FROM {dead_letter} LIMIT %(limit)s) AS u WHERE starts_with(cause, {unroutable})
    ),
    'blocking', (SELECT count(*) FROM (SELECT FROM {dead_letter} WHERE blocks LIMIT %(limit)s) AS b),
    'ids', ARRAY(
        SELECT id::text FROM (SELECT id, failed_at FROM {dead_letter} LIMIT %(limit)s) AS n
        ORDER BY failed_at DESC LIMIT 1000
    )
) AS counts
