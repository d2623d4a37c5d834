-- Read which rows without a record precede a delivered row of their key, and which others precede an old tombstone.
WITH ranked AS (
    SELECT
        number, key, coalesce(position, extract(epoch FROM occurred_at)) AS rank,
        number <@ %(only)s::int8multirange AS asked,
        NOT number <@ %(unfound)s::int8multirange AS found,
        tombstone AND occurred_at < now() - least(%(tombstones_ms)s::bigint, 1e13) * interval '1 ms'
            AND %(tombstones_ms)s::bigint IS NOT NULL AS old_tombstone
    FROM ({rows}) AS o
    WHERE replace(%(template)s::text, '{{aggregate_type}}', coalesce(kind, '')) = %(topic)s::text
        AND (
            number BETWEEN %(first)s::bigint AND %(last)s::bigint
            OR number BETWEEN %(later_first)s::bigint AND %(later_last)s::bigint
        )
),
judged AS (
    SELECT
        number, asked,
        coalesce(max(rank) FILTER (WHERE found) OVER keyed > rank, false) AS superseded,
        max(rank) FILTER (WHERE old_tombstone AND asked) OVER keyed >= rank AS deleted
    FROM ranked
    WINDOW keyed AS (PARTITION BY key)
)
SELECT array_agg(number) FILTER (WHERE superseded), array_agg(number) FILTER (WHERE deleted AND NOT superseded)
FROM judged
WHERE asked
