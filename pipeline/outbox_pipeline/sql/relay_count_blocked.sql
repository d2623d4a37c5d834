-- Count the rows that are blocked by a dead letter of the same aggregate.
SELECT count(*)
FROM {rows} AS r
WHERE EXISTS (
    SELECT FROM {dead_letter} AS d
    WHERE d.blocks
        AND d.position <= r.position
        AND d.aggregate_type = r.aggregate_type
        AND d.aggregate_id = r.aggregate_id
)
