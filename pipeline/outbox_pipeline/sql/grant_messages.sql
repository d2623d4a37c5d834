-- Let a role write logical messages (PostgreSQL 14 to 16). Needs ownership of the function.
GRANT EXECUTE ON FUNCTION
    pg_catalog.pg_logical_emit_message(boolean, text, text),
    pg_catalog.pg_logical_emit_message(boolean, text, bytea)
TO {role}
