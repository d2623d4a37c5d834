-- Read the number of pages of a table's largest partition. Run it first in the transaction, so that these pages hold every row that the snapshot can see.
SELECT
    ceil(
        greatest(
            pg_relation_size(%(name)s::regclass),
            (SELECT max(pg_relation_size(relid)) FROM pg_partition_tree(%(name)s::regclass) WHERE isleaf)
        )::numeric / current_setting('block_size')::integer
    )::integer AS pages
