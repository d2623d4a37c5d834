-- Read the slots, the tables beside the outbox with this role's privileges, and the sequence that numbers the rows. Catalogs only.
WITH tables AS (
    SELECT wanted.suffix, c.oid, c.relfilenode, has_schema_privilege(n.oid, 'USAGE') AS reachable
    FROM unnest(%(suffixes)s::text[], %(names)s::text[]) AS wanted (suffix, name)
    JOIN pg_namespace AS n ON n.nspname = %(schema)s::text
    JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = wanted.name::name AND c.relname = wanted.name
),
family AS (
    SELECT suffix, oid FROM tables WHERE suffix IN ('', 'history')
    UNION
    SELECT t.suffix, p.relid FROM tables AS t, pg_partition_tree(t.oid) AS p WHERE t.suffix IN ('', 'history')
),
leaves AS (
    SELECT f.suffix, f.oid FROM family AS f WHERE (SELECT relkind FROM pg_class WHERE oid = f.oid) <> 'p'
),
numbered AS (
    -- With a cache or with steps, sessions take values in advance, and rows appear out of order.
    SELECT s.seqrelid, a.attidentity = 'a' AS always, t.oid, t.relfilenode
    FROM tables AS t
    JOIN pg_attribute AS a ON a.attrelid = t.oid AND a.attname = %(position)s::text
    JOIN pg_depend AS d ON d.refclassid = 'pg_class'::regclass AND d.refobjid = t.oid AND d.refobjsubid = a.attnum
        AND d.classid = 'pg_class'::regclass
    JOIN pg_sequence AS s ON s.seqrelid = d.objid
    WHERE t.suffix = '' AND a.attnotnull AND (a.attidentity <> '' OR a.atthasdef)
        AND s.seqcache = 1 AND s.seqincrement = 1 AND s.seqmin > 0 AND NOT s.seqcycle
    LIMIT 1
)
SELECT
    extract(epoch FROM statement_timestamp())::float8 AS at,
    extract(epoch FROM pg_postmaster_start_time())::text AS server,
    current_user::text AS role,
    pg_is_in_recovery() AS standby,
    (
        SELECT coalesce(jsonb_object_agg(
            slot_name, CASE WHEN wal_status IS DISTINCT FROM 'lost' THEN coalesce(confirmed_flush_lsn - '0/0', 0) END
        ), '{}')
        FROM pg_replication_slots
        WHERE database = current_database()
    ) AS slots,
    (
        SELECT min(pid)
        FROM pg_locks
        WHERE locktype = 'advisory' AND granted AND objsubid = 1
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
            AND (classid::bigint << 32) | objid::bigint = hashtextextended(%(key)s, 0)
    ) AS changed_by,
    ARRAY(SELECT suffix FROM tables) AS present,
    ARRAY(SELECT suffix FROM tables WHERE reachable AND has_table_privilege(oid, 'SELECT')) AS readable,
    ARRAY(
        SELECT suffix
        FROM tables
        WHERE has_table_privilege(oid, 'INSERT') AND has_table_privilege(oid, 'UPDATE')
            AND current_setting('transaction_read_only') = 'off'
    ) AS writable,
    ARRAY(SELECT oid::bigint FROM leaves ORDER BY 1) AS leaves,
    NOT EXISTS (
        SELECT
        FROM leaves AS l
        WHERE NOT EXISTS (
            SELECT
            FROM pg_index AS i
            JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[0]
            WHERE i.indrelid = l.oid AND i.indisvalid AND i.indpred IS NULL AND a.attname = %(id)s::text
                AND a.atttypid = ANY ('{uuid,int2,int4,int8,text,varchar}'::regtype[])
        )
    ) AS ids_indexed,
    (SELECT coalesce(sum(pg_stat_get_tuples_deleted(oid)), 0)::bigint FROM leaves WHERE suffix = '') AS deleted,
    -- A dead letter that is requeued keeps its position, so it does not count.
    (SELECT coalesce(sum(pg_stat_get_tuples_inserted(oid)), 0)::bigint FROM tables WHERE suffix = '')
        - (SELECT coalesce(sum(pg_stat_get_tuples_deleted(oid)), 0)::bigint FROM tables WHERE suffix = 'dead_letter')
        AS inserted,
    (SELECT seqrelid::regclass::text FROM numbered) AS sequence,
    coalesce((SELECT always FROM numbered), false) AS always,
    (
        SELECT coalesce(pg_sequence_last_value(seqrelid), 0)
        FROM numbered
        WHERE has_sequence_privilege(seqrelid, 'SELECT, USAGE') AND NOT pg_is_in_recovery()
    ) AS last,
    (
        SELECT ARRAY[oid, coalesce(nullif(relfilenode, 0), pg_relation_filenode(seqrelid)), pg_relation_filenode(seqrelid)]::bigint[]
        FROM numbered
    ) AS numbering
