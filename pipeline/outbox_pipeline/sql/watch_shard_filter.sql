-- Read the row filter of a shard's publication: PostgreSQL 14 has none.
SELECT '' AS row_filter
