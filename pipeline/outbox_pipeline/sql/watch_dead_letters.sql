-- Count the outbox's dead letters: all, those that RabbitMQ could not route, and those that block their aggregates (each up to `limit`).
SELECT jsonb_build_object(
    'dead_letters', (SELECT count(*) FROM (SELECT FROM {dead_letter} LIMIT %(limit)s) AS d),
    'unroutable', (
        SELECT count(*) FROM (SELECT cause FROM {dead_letter} LIMIT %(limit)s) AS u WHERE starts_with(cause, {unroutable})
    ),
    'blocking', (SELECT count(*) FROM (SELECT FROM {dead_letter} WHERE blocks LIMIT %(limit)s) AS b)
) AS counts
