-- Read the relay's settings, and whether a switch to the connector has begun.
SELECT jsonb_build_object(
    'pipeline', s.pipeline,
    'shards', s.shards,
    'switch_begun', s.until_position IS NOT NULL
) AS state
FROM {settings} AS s
