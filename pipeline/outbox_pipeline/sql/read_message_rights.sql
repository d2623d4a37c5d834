-- Read whether PUBLIC may write logical messages, and whether this role may change that.
SELECT
    bool_or(has_function_privilege('public', p.oid, 'EXECUTE')) AS public,
    bool_and(pg_has_role(p.proowner, 'USAGE')) AS ours
FROM pg_proc AS p
WHERE p.pronamespace = 'pg_catalog'::regnamespace AND p.proname = 'pg_logical_emit_message'
