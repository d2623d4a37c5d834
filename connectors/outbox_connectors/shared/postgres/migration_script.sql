-- Wrappers for the statements of a migration script.

-- name: migration_of_live_table
-- Change a table that is in use if a condition holds. Fails if it has to wait more than a second for a lock.
DO $change$
DECLARE
    former_timeout text := current_setting('lock_timeout');
BEGIN
    IF {condition} THEN
        PERFORM set_config('lock_timeout', '1s', true);
        {statements}
        PERFORM set_config('lock_timeout', former_timeout, true);
    END IF;
END $change$

-- name: migration_of_tables
-- Create the missing parts of these tables. If another role owns them, that role must update them with outboxctl.
DO $migration$ BEGIN
IF EXISTS (SELECT FROM pg_class WHERE oid = to_regclass({name}) AND NOT pg_has_role(relowner, 'USAGE')) THEN
    RAISE NOTICE 'table % belongs to another role and is left as it is', {name};
    RETURN;
END IF;
{statements}
END $migration$
