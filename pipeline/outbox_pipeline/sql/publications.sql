-- Publications and the tables in them.

-- name: add_table_to_publication
-- Add a table to a publication; rows written before are not published. Needs ownership of both.
ALTER PUBLICATION {publication} ADD TABLE {table}

-- name: comment_on_publication
-- Set the comment on a publication. Needs ownership of it.
COMMENT ON PUBLICATION {publication} IS {comment}

-- name: create_publication
-- Publish the inserts of the outbox. Needs ownership of the table and CREATE on the database.
CREATE PUBLICATION {publication} FOR TABLE {table} WITH (publish = 'insert')

-- name: create_publication_via_root
-- Publish the inserts of every partition under the name of the outbox. Needs ownership and CREATE on the database.
CREATE PUBLICATION {publication} FOR TABLE {table} WITH (publish = 'insert', publish_via_partition_root = true)

-- name: drop_publication
-- Drop the publication. Needs ownership of it.
DROP PUBLICATION {publication}

-- name: publication_find_other
-- Find the publications that list a table, except for our own.
SELECT p.pubname::text
FROM pg_publication AS p
JOIN ({entries}) AS r ON r.prpubid = p.oid
WHERE r.prrelid = to_regclass(%(table)s) AND p.pubname <> ALL(%(own)s::text[])
ORDER BY 1

-- name: publication_find_other_pipelines
-- Find the publications that list both an outbox and its heartbeat table, each with the slot in `slots` that it belongs to.
-- By default, the publication and the slot have the same name. Otherwise the comment that apply sets identifies the slot.
SELECT p.pubname::text, s.slot
FROM pg_publication AS p
JOIN unnest(%(slots)s::text[]) AS s (slot)
    ON p.pubname = s.slot OR starts_with(obj_description(p.oid, 'pg_publication'), 'outboxctl: slot ' || s.slot || ' ')
WHERE (
    SELECT count(*) FROM ({entries}) AS r
    WHERE r.prpubid = p.oid AND r.prrelid IN (to_regclass(%(table)s), to_regclass(%(heartbeat)s))
) = 2
ORDER BY 1

-- name: publish_operations
-- Publish inserts in addition to the operations that the publication publishes already. Needs ownership of the publication.
ALTER PUBLICATION {publication} SET (publish = {operations})

-- name: publish_via_root
-- Publish rows of partitions under the name of the outbox. Needs ownership of the publication.
ALTER PUBLICATION {publication} SET (publish_via_partition_root = true)

-- name: read_captured_columns
-- Read the columns of these tables, with the types that remain once domains and arrays are resolved. Generated columns are not streamed.
-- DEFAULT NULL is recognized in its stored form, because pg_get_expr would lock the table.
WITH RECURSIVE resolved AS (
    SELECT oid AS declared, oid, FALSE AS is_array, FALSE AS is_domain
    FROM pg_type WHERE oid IN (SELECT atttypid FROM pg_attribute WHERE attrelid = ANY(%(tables)s::oid[]))
    UNION ALL
    SELECT
        r.declared,
        CASE t.typtype WHEN 'd' THEN t.typbasetype ELSE t.typelem END,
        r.is_array OR t.typtype <> 'd',
        t.typtype = 'd' OR r.is_array AND r.is_domain
    FROM resolved AS r JOIN pg_type AS t ON t.oid = r.oid
    WHERE t.typtype = 'd' OR t.typcategory = 'A'
)
SELECT
    n.nspname || '.' || c.relname || '.' || a.attname AS name,
    CASE t.typtype WHEN 'e' THEN 'enum' WHEN 'c' THEN 'composite' ELSE t.typname::text END AS type,
    r.is_array,
    r.is_domain,
    a.atttypmod >= 0 AS has_modifier,
    NOT a.attnotnull AND (d.adbin::text NOT LIKE '%%:constisnull true%%') IS TRUE AS is_nullable_with_default
FROM pg_attribute AS a
JOIN pg_class AS c ON c.oid = a.attrelid
JOIN pg_namespace AS n ON n.oid = c.relnamespace
JOIN resolved AS r ON r.declared = a.atttypid
JOIN pg_type AS t ON t.oid = r.oid AND t.typtype <> 'd' AND t.typcategory <> 'A'
LEFT JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
WHERE a.attrelid = ANY(%(tables)s::oid[]) AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
ORDER BY n.nspname, c.relname, a.attnum

-- name: read_captured_tables
-- Read the properties of each table that affect change capture, and whether a publication includes it.
-- Generated columns matter to a replica identity only from PostgreSQL 18 on, so they are not listed before that.
SELECT
    c.oid,
    n.nspname || '.' || c.relname AS name,
    format('%%I.%%I', n.nspname, c.relname) AS quoted,
    rn.nspname || '.' || r.relname AS root,
    c.relkind = 'r' AS holds_rows,
    c.relreplident = 'f' AS full_identity,
    c.relreplident = 'f' OR k.identity_columns IS NOT NULL AS has_identity,
    coalesce(k.identity_columns, ARRAY[]::text[]) AS identity_columns,
    coalesce(k.primary_key, ARRAY[]::text[]) AS primary_key,
    coalesce(g.stored_columns, ARRAY[]::text[]) AS stored_columns,
    coalesce(g.virtual_columns, ARRAY[]::text[]) AS virtual_columns,
    coalesce(t.relpages > 0 OR pg_stat_get_tuples_inserted(t.oid) > 0, FALSE) AS has_toasted_values,
    c.relpages > 0 OR pg_stat_get_tuples_inserted(c.oid) > 0 OR pg_is_in_recovery() AS may_have_rows,
    pg_stat_get_tuples_updated(c.oid) > 0 AS was_updated,
    pg_stat_get_tuples_deleted(c.oid) > 0 AS was_deleted_from,
    pg_stat_get_tuples_inserted(c.oid) > 0 AS was_inserted_into,
    s.published,
    c.relpersistence = 'p' AS logged,
    (SELECT inhparent FROM pg_inherits WHERE inhrelid = c.oid ORDER BY inhseqno LIMIT 1) AS parent
FROM pg_class AS c
JOIN ({published}) AS s ON s.oid = c.oid
JOIN pg_namespace AS n ON n.oid = c.relnamespace
JOIN pg_class AS r ON r.oid = coalesce(pg_partition_root(c.oid), c.oid)
JOIN pg_namespace AS rn ON rn.oid = r.relnamespace
LEFT JOIN pg_class AS t ON t.oid = c.reltoastrelid
CROSS JOIN LATERAL (
    SELECT
        array_agg(a.attname::text) FILTER (
            WHERE c.relreplident = 'd' AND i.indisprimary OR c.relreplident = 'i' AND i.indisreplident
        ) AS identity_columns,
        array_agg(a.attname::text) FILTER (WHERE i.indisprimary) AS primary_key
    FROM pg_index AS i
    JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum = ANY(i.indkey[0:i.indnkeyatts - 1])
    WHERE i.indrelid = c.oid AND i.indisvalid AND i.indimmediate AND (i.indisprimary OR i.indisreplident)
) AS k
CROSS JOIN LATERAL (
    SELECT
        array_agg(attname::text) FILTER (WHERE attgenerated = 's') AS stored_columns,
        array_agg(attname::text) FILTER (WHERE attgenerated = 'v') AS virtual_columns
    FROM pg_attribute
    WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND current_setting('server_version_num')::int >= 180000
) AS g
WHERE c.relkind IN ('r', 'p') AND c.relpersistence <> 't' AND n.nspname NOT IN ('pg_catalog', 'information_schema')
ORDER BY n.nspname, c.relname

-- name: read_connector_privileges
-- Read whether a role may replicate, and which of these tables and their schemas it may not read. No row: no such role.
-- A policy that calls a function, such as current_setting, is assumed to depend on the application's session unless it mentions the role.
-- A time-out comes from the role in this database, the role, the database or the server, in that order. It is NULL if our own role's setting hides the server's.
WITH captured AS (
    SELECT c.oid, c.relnamespace, format('%%I.%%I', n.nspname, c.relname) AS quoted, quote_ident(n.nspname) AS schema
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE c.oid = ANY(%(tables)s::oid[])
)
SELECT
    quote_ident(r.rolname) AS role,
    r.rolsuper OR r.rolreplication OR EXISTS (
        SELECT FROM pg_roles AS g WHERE g.rolname = 'rds_replication' AND pg_has_role(r.oid, g.oid, 'MEMBER')
    ) AS may_replicate,
    ARRAY(
        SELECT quoted FROM captured AS c
        WHERE NOT (has_any_column_privilege(r.oid, c.oid, 'SELECT') AND has_schema_privilege(r.oid, c.relnamespace, 'USAGE'))
            OR %(every_column)s AND EXISTS (
                SELECT FROM pg_attribute AS a
                WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
                    AND NOT has_column_privilege(r.oid, c.oid, a.attnum, 'SELECT')
            )
        ORDER BY 1
    ) AS unreadable_tables,
    (
        SELECT coalesce(jsonb_object_agg(c.quoted, p.shows_some), jsonb_build_object())
        FROM captured AS c
        JOIN pg_class AS t ON t.oid = c.oid
        CROSS JOIN LATERAL (
            SELECT
                (bool_or(polpermissive AND may_pass) AND bool_and(polpermissive OR may_pass)) IS TRUE AS shows_some,
                (bool_and(polpermissive) AND bool_or(condition = 'true')) IS TRUE AS shows_all
            FROM pg_policy, pg_get_expr(polqual, polrelid) AS condition, LATERAL (
                SELECT strpos(condition, quote_literal(r.rolname)) > 0
                    OR condition <> 'false' AND polqual::text !~ 'FUNCEXPR|SQLVALUEFUNCTION' AS may_pass
            ) AS m
            WHERE polrelid = c.oid AND polcmd IN ('r', '*') AND polqual IS NOT NULL
                AND EXISTS (SELECT FROM unnest(polroles) AS g WHERE g = 0 OR pg_has_role(r.oid, g, 'USAGE'))
        ) AS p
        WHERE t.relrowsecurity AND NOT (r.rolsuper OR r.rolbypassrls OR p.shows_all)
            AND (t.relforcerowsecurity OR NOT pg_has_role(r.oid, t.relowner, 'USAGE'))
    ) AS row_security,
    ARRAY(
        SELECT DISTINCT schema FROM captured AS c WHERE NOT has_schema_privilege(r.oid, c.relnamespace, 'USAGE') ORDER BY 1
    ) AS unusable_schemas,
    (
        SELECT p.oid::regprocedure::text FROM pg_proc AS p
        WHERE p.proname = 'pg_logical_emit_message' AND p.pronamespace = 'pg_catalog'::regnamespace
            AND p.proargtypes[2] = 'text'::regtype AND NOT has_function_privilege(r.oid, p.oid, 'EXECUTE')
    ) AS denied_message_function,
    quote_ident(current_database()) AS database,
    (
        SELECT jsonb_object_agg(s.name, coalesce(o.of_role, CASE WHEN o.of_us IS NULL THEN s.reset_val END))
        FROM pg_settings AS s, LATERAL (
            SELECT
                (array_agg(split_part(entry, '=', 2) ORDER BY d.setrole DESC, d.setdatabase DESC) FILTER (WHERE d.setrole IN (0, r.oid)))[1] AS of_role,
                bool_or(TRUE) FILTER (WHERE pg_get_userbyid(d.setrole) = session_user) AS of_us
            FROM pg_db_role_setting AS d, unnest(d.setconfig) AS entry
            WHERE d.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
                AND split_part(entry, '=', 1) = s.name
        ) AS o
        WHERE s.name IN ('idle_in_transaction_session_timeout', 'statement_timeout', 'transaction_timeout')
    ) AS timeouts
FROM pg_roles AS r
WHERE r.rolname = %(role)s

-- name: read_foreign_publication
-- Return a row if another role owns a publication, or somebody else has set its comment.
SELECT FROM pg_publication
WHERE pubname = %(publication)s
    AND (NOT pg_has_role(pubowner, 'USAGE') OR NOT starts_with(obj_description(oid, 'pg_publication'), 'outboxctl: slot '))

-- name: read_publication
-- Read a publication, whether it covers the outbox table, and the row filters and column lists that restrict it.
WITH RECURSIVE publication AS (SELECT * FROM pg_publication WHERE pubname = %(publication)s),
entries AS (SELECT e.* FROM ({entries}) AS e JOIN publication AS p ON p.oid = e.prpubid),
members AS (
    SELECT prrelid AS oid, prqual IS NOT NULL AS filtered, prattrs IS NOT NULL AS narrowed
    FROM entries WHERE prrelid IS NOT NULL
),
tree AS (
    SELECT c.oid, c.relkind, c.relpersistence
    FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = %(schema)s AND c.relname = %(table)s AND c.relkind IN ('r', 'p')
    UNION
    SELECT c.oid, c.relkind, c.relpersistence
    FROM tree AS t
    JOIN pg_inherits AS i ON i.inhparent = t.oid
    JOIN pg_class AS c ON c.oid = i.inhrelid AND c.relispartition
),
coverage AS (
    SELECT t.relkind, t.relpersistence = 'p' AND (SELECT s.published FROM ({published}) AS s WHERE s.oid = t.oid) AS covered
    FROM tree AS t
)
SELECT jsonb_build_object(
    'owner', pg_get_userbyid(p.pubowner),
    'ours', pg_has_role(p.pubowner, 'USAGE'),
    'all_tables', p.puballtables,
    'all_sequences', (to_jsonb(p) ->> 'puballsequences')::boolean IS TRUE,
    'excluded', (
        SELECT coalesce(jsonb_object_agg(n.nspname || '.' || c.relname, format('%%I.%%I', n.nspname, c.relname)), jsonb_build_object())
        FROM ({exclusions}) AS x
        JOIN pg_class AS c ON c.oid = x.prrelid
        JOIN pg_namespace AS n ON n.oid = c.relnamespace
        WHERE x.prpubid = p.oid
    ),
    'operations', array_remove(ARRAY[
        CASE WHEN p.pubinsert THEN 'insert' END, CASE WHEN p.pubupdate THEN 'update' END,
        CASE WHEN p.pubdelete THEN 'delete' END, CASE WHEN p.pubtruncate THEN 'truncate' END
    ], NULL),
    'via_root', p.pubviaroot,
    'schemas', ARRAY(
        SELECT n.nspname FROM entries AS s JOIN pg_namespace AS n ON n.oid = s.pnnspid ORDER BY 1
    ),
    'tables', ARRAY(
        SELECT jsonb_build_object('schema', n.nspname, 'name', c.relname, 'filter', pg_get_expr(r.prqual, r.prrelid), 'columns', r.prattrs::text)
        FROM entries AS r
        JOIN pg_class AS c ON c.oid = r.prrelid
        JOIN pg_namespace AS n ON n.oid = c.relnamespace
        WHERE %(members)s
        ORDER BY n.nspname, c.relname
    ),
    'covers_table', coalesce(
        (SELECT bool_and(covered) FROM coverage WHERE relkind = 'r'), (SELECT bool_and(covered) FROM coverage), FALSE
    ),
    'covers_heartbeat', (
        SELECT s.published
        FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace JOIN ({published}) AS s ON s.oid = c.oid
        WHERE n.nspname = %(schema)s AND c.relname = %(heartbeat)s
    ) IS TRUE,
    'row_filter', EXISTS (SELECT FROM members AS m JOIN tree AS t ON t.oid = m.oid WHERE m.filtered),
    'column_list', EXISTS (SELECT FROM members AS m JOIN tree AS t ON t.oid = m.oid WHERE m.narrowed)
) AS publication
FROM publication AS p

-- name: read_publication_after_slot
-- Read whether a publication was created or changed after the slot's catalog_xmin. If not, it existed for every change that the slot holds.
-- The reverse does not hold: ALTER PUBLICATION also changes xmin, and a new slot inherits the catalog_xmin of existing slots.
SELECT age(p.xmin) <= age(s.catalog_xmin) AS late
FROM pg_publication AS p, pg_replication_slots AS s
WHERE p.pubname = %(publication)s AND s.slot_name = %(slot)s

-- name: read_publication_comments
-- Read the comments on the publications whose names begin like the pipeline's, and the name of this database.
SELECT jsonb_build_object(
    'database', current_database(),
    'comments', coalesce(jsonb_object_agg(pubname, obj_description(oid, 'pg_publication')), '{}')
) AS comments
FROM pg_publication
WHERE starts_with(pubname, %(base_publication)s)

-- name: read_publication_entries
-- Read the tables that publications name (PostgreSQL 14 has no row filters, column lists or schemas in publications).
SELECT prpubid, prrelid, NULL::pg_node_tree AS prqual, NULL::int2vector AS prattrs, NULL::oid AS pnnspid
FROM pg_publication_rel

-- name: read_publication_entries_pg15
-- Read the tables that publications name, with their row filters and column lists, and the schemas that they name.
SELECT prpubid, prrelid, prqual, prattrs, NULL::oid AS pnnspid FROM pg_publication_rel
UNION ALL
SELECT pnpubid, NULL, NULL, NULL, pnnspid FROM pg_publication_namespace

-- name: read_publication_entries_pg19
-- Read the tables and schemas that publications name, apart from the tables of an EXCEPT list.
SELECT prpubid, prrelid, prqual, prattrs, NULL::oid AS pnnspid FROM pg_publication_rel WHERE NOT prexcept
UNION ALL
SELECT pnpubid, NULL, NULL, NULL, pnnspid FROM pg_publication_namespace

-- name: read_publication_exclusions
-- Read no row, because a publication has no EXCEPT list before PostgreSQL 19.
SELECT prpubid, prrelid FROM pg_publication_rel WHERE FALSE

-- name: read_publication_exclusions_pg19
-- Read the tables in the EXCEPT lists of publications.
SELECT prpubid, prrelid FROM pg_publication_rel WHERE prexcept

-- name: read_publication_rules
-- Read the replica identity requirements of each publication that publishes updates or deletes.
-- The columns of a row filter are taken from its stored form, because pg_get_expr would lock the table.
WITH entries AS ({entries}),
restricted AS (
    SELECT
        e.prpubid,
        e.prrelid,
        array_agg(a.attname) FILTER (WHERE a.attnum = ANY(e.prattrs)) AS column_list,
        array_agg(a.attname) FILTER (WHERE strpos(e.prqual::text, ':varattno ' || a.attnum || ' ') > 0) AS filter_columns
    FROM entries AS e
    JOIN pg_attribute AS a ON a.attrelid = e.prrelid
    WHERE e.prattrs IS NOT NULL OR e.prqual IS NOT NULL
    GROUP BY e.prpubid, e.prrelid
)
SELECT
    p.pubname::text AS name,
    array_remove(ARRAY[CASE WHEN p.pubupdate THEN 'update' END, CASE WHEN p.pubdelete THEN 'delete' END], NULL) AS operations,
    p.pubviaroot AS via_root,
    (to_jsonb(p) ->> 'pubgencols' = 's') IS TRUE AS publishes_stored,
    ARRAY(
        SELECT c.oid FROM pg_class AS c
        WHERE c.relkind IN ('r', 'p') AND (
            p.puballtables AND coalesce(pg_partition_root(c.oid), c.oid) NOT IN (
                SELECT x.prrelid FROM ({exclusions}) AS x WHERE x.prpubid = p.oid
            )
            OR c.oid IN (SELECT prrelid FROM entries WHERE prpubid = p.oid)
            OR c.relnamespace IN (SELECT pnnspid FROM entries WHERE prpubid = p.oid)
        )
    ) AS tables,
    coalesce(r.column_lists, jsonb_build_object()) AS column_lists,
    coalesce(r.filter_columns, jsonb_build_object()) AS filter_columns
FROM pg_publication AS p
CROSS JOIN LATERAL (
    SELECT
        jsonb_strip_nulls(jsonb_object_agg(prrelid, column_list)) AS column_lists,
        jsonb_strip_nulls(jsonb_object_agg(prrelid, filter_columns)) AS filter_columns
    FROM restricted WHERE prpubid = p.oid
) AS r
WHERE p.pubupdate OR p.pubdelete
ORDER BY p.pubname

-- name: read_published_tables
-- Read for each table whether a publication publishes it, under its own name or that of an ancestor. Other statements embed this one.
-- This normally uses the function behind pg_publication_tables. From version 16 on, that function opens and briefly locks every
-- published table. So the publication's definition is evaluated instead while a table is locked exclusively, or if the database has
-- very many relations. The definition is also used for partitioned and unlogged tables, which have no changes of their own to publish.
SELECT
    c.oid,
    (
        SELECT CASE
            WHEN c.relkind = 'r' AND pg_relation_is_publishable(c.oid)
                AND (SELECT reltuples < 20000 FROM pg_class WHERE oid = 'pg_class'::regclass)
                AND NOT EXISTS (
                    SELECT FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
                    WHERE l.locktype = 'relation' AND l.mode = 'AccessExclusiveLock' AND d.datname = current_database()
                )
                THEN a.oid IN (
                    SELECT t.relid FROM pg_publication AS asked, pg_get_publication_tables(asked.pubname::text) AS t
                    WHERE asked.pubname = %(publication)s
                )
            WHEN p.puballtables
                THEN NOT EXISTS (
                    SELECT FROM ({exclusions}) AS x WHERE x.prpubid = p.oid AND x.prrelid = coalesce(pg_partition_root(c.oid), c.oid)
                )
            ELSE EXISTS (SELECT FROM ({entries}) AS e WHERE e.prpubid = p.oid AND e.prrelid = a.oid)
                OR EXISTS (SELECT FROM ({entries}) AS e WHERE e.prpubid = p.oid AND e.pnnspid = a.relnamespace)
        END AS is_member
        FROM pg_publication AS p, pg_class AS a
        WHERE p.pubname = %(publication)s AND a.oid = ANY(c.oid || ARRAY(SELECT pg_partition_ancestors(c.oid)::oid))
        ORDER BY is_member DESC
        LIMIT 1
    ) IS TRUE AS published
FROM pg_class AS c
WHERE c.relkind IN ('r', 'p')

-- name: read_publishing_rights
-- Read what a role may do to publications, and which tables it may add to one. No row: no such role.
-- Managed services let the members of their administrators' role publish all tables.
SELECT
    r.rolsuper OR EXISTS (
        SELECT FROM pg_roles AS g
        WHERE pg_has_role(r.oid, g.oid, 'MEMBER') AND g.rolname IN (%(admin_role)s, 'alloydbsuperuser')
    ) AS may_publish_all,
    has_database_privilege(r.oid, current_database(), 'CREATE') AS may_create,
    EXISTS (
        SELECT FROM pg_publication AS p WHERE p.pubname = %(publication)s AND pg_has_role(r.oid, p.pubowner, 'USAGE')
    ) AS owns_publication,
    ARRAY(
        SELECT c.oid FROM pg_class AS c WHERE c.relkind IN ('r', 'p') AND pg_has_role(r.oid, c.relowner, 'USAGE')
    ) AS owned_tables
FROM pg_roles AS r
WHERE r.rolname = %(role)s

-- name: read_table_access
-- Read what a role may do to a table or view, its schema and the sequences of its serial columns. No row: no such table.
-- Without a schema, the table is looked for as on the default search_path, and then in any schema.
SELECT
    format('%%I.%%I', n.nspname, c.relname) AS quoted,
    quote_ident(n.nspname) AS schema,
    ARRAY(
        SELECT p FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE']) AS p WHERE has_any_column_privilege(r.oid, c.oid, p)
        UNION ALL
        SELECT p FROM unnest(ARRAY['DELETE', 'TRUNCATE']) AS p WHERE has_table_privilege(r.oid, c.oid, p)
        UNION ALL
        SELECT p FROM unnest(ARRAY['USAGE', 'CREATE']) AS p WHERE has_schema_privilege(r.oid, n.oid, p)
    ) AS privileges,
    (
        SELECT coalesce(jsonb_object_agg(a.attname, format('%%I.%%I', n.nspname, s.relname)), jsonb_build_object())
        FROM pg_depend AS d
        JOIN pg_class AS s ON s.oid = d.objid
        JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum = d.refobjsubid
        WHERE d.classid = 'pg_class'::regclass AND d.refclassid = d.classid AND d.refobjid = c.oid AND d.deptype = 'a'
            AND CASE WHEN s.relkind = 'S' THEN NOT has_sequence_privilege(r.oid, s.oid, 'USAGE, UPDATE') END
    ) AS unusable_sequences
FROM pg_class AS c
JOIN pg_namespace AS n ON n.oid = c.relnamespace
JOIN pg_roles AS r ON r.rolname = %(role)s
WHERE c.relname = %(table)s AND %(schema)s IN ('', n.nspname::text) AND c.relkind IN ('r', 'p', 'v', 'f')
ORDER BY n.nspname = r.rolname DESC, n.nspname = 'public' DESC, has_schema_privilege(r.oid, n.oid, 'USAGE') DESC
LIMIT 1

-- name: read_wide_publications
-- Read the publications that include every new table of a schema, the commands of connected readers other than Debezium, and which of the given tables do not exist yet.
SELECT
    ARRAY(
        SELECT p.pubname::text FROM pg_publication AS p
        WHERE p.puballtables OR p.oid IN (
            SELECT s.prpubid FROM ({entries}) AS s JOIN pg_namespace AS n ON n.oid = s.pnnspid
            WHERE n.nspname = %(schema)s
        )
        ORDER BY 1
    ) AS publications,
    ARRAY(
        SELECT a.query FROM pg_replication_slots AS r JOIN pg_stat_activity AS a ON a.pid = r.active_pid
        WHERE r.database = current_database() AND r.plugin = 'pgoutput'
            AND NOT starts_with(a.application_name, %(debezium)s)
    ) AS readers,
    ARRAY(
        SELECT wanted FROM unnest(%(tables)s::text[]) AS wanted
        WHERE NOT EXISTS (
            SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
            WHERE n.nspname = %(schema)s AND c.relname = wanted
        )
    ) AS new_tables

-- name: reshard_create_publication
-- Create the publication of a new shard, without a table until the cutover. Needs CREATE on the database.
CREATE PUBLICATION {publication} WITH (publish = 'insert', publish_via_partition_root = {via_root})

-- name: reshard_drop_table
-- Take the outbox out of a publication; its slot still sends the rows committed before. Needs ownership of it.
ALTER PUBLICATION {publication} DROP TABLE {table}
