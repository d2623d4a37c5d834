-- Find which of these roles bypass a table's row-level security or can turn it off.
SELECT r.rolname::text
FROM pg_roles AS r, pg_class AS c
WHERE r.rolname = ANY(%(roles)s::name[]) AND c.oid = to_regclass(%(table)s)::oid
  AND (r.rolbypassrls OR pg_has_role(r.oid, c.relowner, 'MEMBER'))
ORDER BY 1
