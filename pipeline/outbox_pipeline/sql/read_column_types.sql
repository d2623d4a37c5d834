-- Read the columns of a table with their types; a domain is reported as its base type. Returns no rows if the table does not exist.
SELECT
    a.attname::text AS name,
    format_type(coalesce(nullif(t.typbasetype, 0), t.oid), greatest(a.atttypmod, t.typtypmod)) AS sql_type,
    NOT a.attnotnull AS nullable,
    coalesce(pg_get_expr(d.adbin, d.adrelid), '') AS "default",
    a.attgenerated <> '' AS generated
FROM pg_attribute AS a
JOIN pg_type AS t ON t.oid = a.atttypid
LEFT JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
WHERE a.attrelid = to_regclass(%(table)s) AND a.attnum > 0 AND NOT a.attisdropped
ORDER BY a.attnum
