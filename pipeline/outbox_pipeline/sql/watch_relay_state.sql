-- Read the relay's settings, whether a switch to the connector has begun, and the number of dead letters (counted up to `limit`).
SELECT jsonb_build_object(
    'pipeline', s.pipeline,
    'shards', s.shards,
    'switch_begun', s.until_position IS NOT NULL,
    'dead_letters', (SELECT count(*) FROM (SELECT FROM {dead_letter} LIMIT %(limit)s) AS d),
    'unroutable', (
        SELECT count(*) FROM (SELECT cause FROM {dead_letter} LIMIT %(limit)s) AS u WHERE starts_with(cause, {unroutable})
    ),
    'blocking', (SELECT count(*) FROM (SELECT FROM {dead_letter} WHERE blocks LIMIT %(limit)s) AS b)
) AS state
FROM {settings} AS s
