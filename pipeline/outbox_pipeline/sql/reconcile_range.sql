-- Select the rows of a comparison. A limit that is NULL selects all rows.
({since}::timestamptz IS NULL OR {occurred_at} >= {since})
AND ({before}::timestamptz IS NULL OR {occurred_at} < {before})
AND ({after}::bigint IS NULL OR {position} > {after})
AND {of_shard}
