-- Count the rows for which a condition is true, false and NULL and read the highest position, and whether that row is true although another is false. The false ones count only up to a position.
SELECT
    count(*) FILTER (WHERE published) AS published,
    count(*) FILTER (WHERE NOT published AND position <= %(last)s) AS pending,
    count(*) FILTER (WHERE published IS NULL) AS unknown,
    coalesce(max(position), 0) AS last,
    coalesce(max(position) FILTER (WHERE NOT published) < max(position) FILTER (WHERE published), false) AS inverted
FROM (
    SELECT {position} AS position, (
        {condition}
    ) AS published
    FROM {table}
) AS judged
