-- Revoke from roles their own right to write logical messages (PostgreSQL 14 to 16). Needs ownership of the function.
REVOKE EXECUTE ON FUNCTION
    pg_catalog.pg_logical_emit_message(boolean, text, text),
    pg_catalog.pg_logical_emit_message(boolean, text, bytea)
FROM {roles}
