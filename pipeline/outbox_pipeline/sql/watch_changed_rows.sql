-- Count the rows that were ever inserted, updated or deleted in some tables, by the statistics.
SELECT CAST(coalesce(sum(
    pg_stat_get_tuples_inserted(oid) + pg_stat_get_tuples_updated(oid) + pg_stat_get_tuples_deleted(oid)
), 0) AS bigint)
FROM unnest(CAST(%(tables)s AS oid[])) AS oid
