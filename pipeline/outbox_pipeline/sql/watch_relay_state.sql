-- Read how the outbox is relayed, whether a switch to the connector has begun, and how many rows are dead letters, at most `limit`.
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
