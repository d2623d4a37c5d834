-- Find what would run the code of an untrusted role.

-- name: read_untrusted_objects
-- Read which of these tables exist, and which tables and functions belong to an untrusted role or would run its code.
-- The check follows partitions, the tables behind views and policies, domains, and type casts. `passive` marks objects that run none of their owner's code when a table is read.
WITH RECURSIVE wanted AS (
    SELECT name, c.oid, c.relnamespace
    FROM pg_catalog.unnest(%(tables)s::text[]) AS name
    JOIN pg_catalog.pg_class AS c ON c.oid = pg_catalog.to_regclass(name)
),
trusted AS (
    SELECT r.oid
    FROM pg_catalog.pg_roles AS r
    JOIN pg_catalog.pg_roles AS me ON me.rolname = session_user OR me.rolname = current_user
    WHERE r.rolsuper OR r.oid = me.oid OR (NOT me.rolsuper AND pg_catalog.pg_has_role(me.oid, r.oid, 'USAGE'))
),
family AS (
    SELECT oid, relnamespace FROM wanted
    UNION
    SELECT below.oid, f.relnamespace
    FROM family AS f
    CROSS JOIN LATERAL (
        SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent = f.oid
        UNION ALL
        SELECT d.refobjid
        FROM (
            SELECT tableoid, oid FROM pg_catalog.pg_rewrite WHERE ev_class = f.oid
            UNION ALL
            SELECT tableoid, oid FROM pg_catalog.pg_policy WHERE polrelid = f.oid
        ) AS part
        JOIN pg_catalog.pg_depend AS d ON d.classid = part.tableoid AND d.objid = part.oid
        WHERE d.refclassid = 'pg_catalog.pg_class'::regclass
    ) AS below (oid)
),
used AS (
    SELECT f.oid AS relid, f.relnamespace, part.what, part.on_write, d.refclassid, d.refobjid
    FROM family AS f
    CROSS JOIN LATERAL (
        SELECT 'pg_catalog.pg_class'::regclass::oid, f.oid, 'a column', FALSE
        UNION ALL
        SELECT tableoid, oid, 'a default', TRUE FROM pg_catalog.pg_attrdef AS a
        WHERE adrelid = f.oid
            AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE (attrelid, attnum) = (a.adrelid, a.adnum) AND attgenerated = 'v')
        UNION ALL
        SELECT a.tableoid, a.oid, 'a column', FALSE
        FROM pg_catalog.pg_attrdef AS a
        JOIN pg_catalog.pg_attribute ON (attrelid, attnum) = (a.adrelid, a.adnum) AND attgenerated = 'v'
        WHERE adrelid = f.oid
        UNION ALL
        SELECT tableoid, oid, 'check ' || conname, FALSE FROM pg_catalog.pg_constraint WHERE conrelid = f.oid AND contype <> 'f'
        UNION ALL
        SELECT tableoid, oid, 'trigger ' || tgname, TRUE FROM pg_catalog.pg_trigger WHERE tgrelid = f.oid AND NOT tgisinternal
        UNION ALL
        SELECT tableoid, oid, 'policy ' || polname, FALSE FROM pg_catalog.pg_policy WHERE polrelid = f.oid
        UNION ALL
        SELECT tableoid, oid, 'rule ' || rulename, FALSE FROM pg_catalog.pg_rewrite WHERE ev_class = f.oid
        UNION ALL
        SELECT tableoid, oid, 'statistics ' || stxname, FALSE FROM pg_catalog.pg_statistic_ext WHERE stxrelid = f.oid
        UNION ALL
        SELECT x.tableoid, x.oid, 'index ' || x.relname, FALSE
        FROM pg_catalog.pg_index AS i JOIN pg_catalog.pg_class AS x ON x.oid = i.indexrelid
        WHERE i.indrelid = f.oid
    ) AS part (classid, objid, what, on_write)
    JOIN pg_catalog.pg_depend AS d ON d.classid = part.classid AND d.objid = part.objid
    WHERE d.refclassid <> 'pg_catalog.pg_class'::regclass
    UNION
    SELECT u.relid, u.relnamespace, u.what, u.on_write, d.refclassid, d.refobjid
    FROM used AS u
    CROSS JOIN LATERAL (
        SELECT u.refclassid, u.refobjid
        UNION ALL
        SELECT tableoid, oid FROM pg_catalog.pg_constraint WHERE contypid = u.refobjid
        UNION ALL
        SELECT classid, objid FROM pg_catalog.pg_depend
        WHERE (refclassid, refobjid) = (u.refclassid, u.refobjid) AND classid = 'pg_catalog.pg_cast'::regclass
    ) AS part (classid, objid)
    JOIN pg_catalog.pg_depend AS d ON d.classid = part.classid AND d.objid = part.objid
    WHERE u.refclassid IN ('pg_catalog.pg_type'::regclass, 'pg_catalog.pg_operator'::regclass)
),
found AS (
    SELECT
        c.oid::regclass::text AS object, f.relnamespace, c.relowner AS owner, '' AS what,
        c.relkind IN ('r', 'p') AND NOT pg_catalog.row_security_active(c.oid) AS passive
    FROM family AS f
    CROSS JOIN LATERAL (SELECT * FROM pg_catalog.pg_class WHERE oid = f.oid) AS c
    UNION ALL
    SELECT p.oid::regprocedure::text, p.pronamespace, p.proowner, '', FALSE
    FROM pg_catalog.unnest(%(functions)s::text[]) AS name
    JOIN pg_catalog.pg_proc AS p ON p.oid = pg_catalog.to_regprocedure(name)
    UNION ALL
    SELECT u.relid::regclass::text, u.relnamespace, code.owner, u.what || code.what, u.on_write OR code.passive
    FROM used AS u
    CROSS JOIN LATERAL (
        SELECT proowner, ' calls ' || oid::regprocedure::text, FALSE
        FROM pg_catalog.pg_proc WHERE (tableoid, oid) = (u.refclassid, u.refobjid)
        UNION ALL
        SELECT oprowner, ' uses operator ' || oid::regoperator::text, FALSE
        FROM pg_catalog.pg_operator WHERE (tableoid, oid) = (u.refclassid, u.refobjid)
        UNION ALL
        SELECT opcowner, ' uses operator class ' || opcname, FALSE
        FROM pg_catalog.pg_opclass WHERE (tableoid, oid) = (u.refclassid, u.refobjid)
        UNION ALL
        SELECT typowner, ' has type ' || oid::regtype::text, typtype = 'e' OR typcategory = 'A' AND typtype = 'b'
        FROM pg_catalog.pg_type WHERE (tableoid, oid) = (u.refclassid, u.refobjid)
    ) AS code (owner, what, passive)
),
untrusted AS (
    SELECT DISTINCT object, pg_catalog.pg_get_userbyid(owner)::text AS owner, what
    FROM found AS f
    WHERE owner NOT IN (SELECT oid FROM trusted)
        AND NOT (
            (%(named_by_operator)s OR passive)
            AND owner IN (
                (SELECT datdba FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()),
                (SELECT nspowner FROM pg_catalog.pg_namespace WHERE oid = f.relnamespace),
                'pg_database_owner'::regrole::oid
            )
        )
)
SELECT
    ARRAY(SELECT name FROM wanted) AS existing,
    (
        SELECT coalesce(pg_catalog.json_agg(ARRAY[object, owner, what] ORDER BY what, object), '[]') FROM untrusted
    ) AS untrusted

-- name: read_untrusted_overloads
-- Read the functions and operators in the search_path that have the name of a built-in one and belong to an untrusted role.
-- It runs with that search_path, so each comparison is one for which pg_catalog has an exact match.
WITH schemas AS (
    SELECT n.oid, n.nspname, n.nspowner
    FROM pg_catalog.pg_namespace AS n
    WHERE n.nspname OPERATOR(pg_catalog.=) ANY(pg_catalog.current_schemas(FALSE))
        AND n.nspname OPERATOR(pg_catalog.<>) 'pg_catalog'
),
overloads AS (
    SELECT 'function' AS kind, s.nspname, s.nspowner, p.proname AS name, p.proowner AS owner
    FROM schemas AS s
    JOIN pg_catalog.pg_proc AS p ON p.pronamespace OPERATOR(pg_catalog.=) s.oid
    JOIN pg_catalog.pg_proc AS own ON own.proname OPERATOR(pg_catalog.=) p.proname
    WHERE own.pronamespace OPERATOR(pg_catalog.=) 'pg_catalog'::pg_catalog.regnamespace::pg_catalog.oid
    UNION
    SELECT 'operator', s.nspname, s.nspowner, o.oprname, o.oprowner
    FROM schemas AS s
    JOIN pg_catalog.pg_operator AS o ON o.oprnamespace OPERATOR(pg_catalog.=) s.oid
    JOIN pg_catalog.pg_operator AS own ON own.oprname OPERATOR(pg_catalog.=) o.oprname
    WHERE own.oprnamespace OPERATOR(pg_catalog.=) 'pg_catalog'::pg_catalog.regnamespace::pg_catalog.oid
)
SELECT
    pg_catalog.concat(o.kind, ' ', o.nspname, '.', o.name) AS object,
    r.rolname AS owner,
    '' AS what
FROM overloads AS o
JOIN pg_catalog.pg_roles AS r ON r.oid OPERATOR(pg_catalog.=) o.owner
JOIN pg_catalog.pg_roles AS me ON me.rolname OPERATOR(pg_catalog.=) current_user
JOIN pg_catalog.pg_database AS d ON d.datname OPERATOR(pg_catalog.=) pg_catalog.current_database()
WHERE NOT r.rolsuper
    AND r.oid OPERATOR(pg_catalog.<>) ALL(ARRAY[d.datdba, o.nspowner, me.oid])
    AND (me.rolsuper OR NOT pg_catalog.pg_has_role(me.oid, r.oid, 'USAGE'))
ORDER BY 1
