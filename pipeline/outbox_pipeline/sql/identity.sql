-- Which database a pipeline was set up on.

-- name: identity_forget
-- Remove the recorded identity. Needs ownership of the table.
COMMENT ON TABLE {table} IS NULL

-- name: identity_read
-- Read the identity of this database, and the identity recorded in the checkpoint table's comment. Catalogs only; any role may run it.
SELECT jsonb_build_object(
    'system_identifier', CAST((SELECT system_identifier FROM pg_control_system()) AS text),
    'oid', (SELECT CAST(oid AS bigint) FROM pg_database WHERE datname = current_database()),
    'comment', (
        SELECT obj_description(c.oid, 'pg_class')
        FROM pg_class AS c
        JOIN pg_namespace AS n ON n.oid = c.relnamespace
        WHERE n.nspname = %(schema)s AND c.relname = CAST(CAST(%(table)s AS name) || '_checkpoint' AS name)
    )
) AS identity

-- name: identity_read_logins
-- Read the processes that are logging in to this database. A session holds this lock until it is ready. Any role may run it.
SELECT pid
FROM pg_locks
WHERE locktype = 'object' AND classid = CAST('pg_database' AS regclass) AND mode = 'RowExclusiveLock' AND granted
    AND objid = (SELECT oid FROM pg_database WHERE datname = current_database())

-- name: identity_record
-- Record this database's identity in a comment, which a dump copies and only the table's owner can change.
DO {quote} BEGIN
    EXECUTE concat('COMMENT ON TABLE ', {name}, ' IS ', quote_literal(concat(
        'outboxctl: set up on database ', (SELECT oid FROM pg_database WHERE datname = current_database()),
        ' of server ', (SELECT system_identifier FROM pg_control_system())
    )));
END {quote}
