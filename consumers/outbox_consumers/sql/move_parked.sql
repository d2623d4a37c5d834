-- If an earlier version's table of parked events exists, move its rows and policies to the job table and drop it.
DO $move$
DECLARE
    parked regclass := to_regclass({parked_name});
    job regclass := to_regclass({job_name});
    suffix text := {suffix};
    one record;
BEGIN
    IF parked IS NULL THEN
        RETURN;
    END IF;
    LOCK TABLE {parked};
    SET LOCAL row_security = off;  -- fail rather than overlook a row
    INSERT INTO {job} (
        consumer, state, queue, priority, due_at, created_at, ended_at,
        event_id, event_type, topic, partition, "offset", key, payload, headers, attempts, error
    )
    SELECT consumer || suffix, CASE WHEN length(key) > 0 THEN 'new' ELSE 'later' END,
           CASE WHEN length(key) > 0 THEN CASE WHEN length(queue) > 256 THEN sha256(queue) ELSE queue END END,
           0, due_at, first_failed_at, last_failed_at,
           event_id, event_type, topic, partition, "offset", key, payload, headers, attempts, error
    FROM {parked}
    ORDER BY position;
    FOR one IN
        SELECT polname, polpermissive, polroles[1]::regrole AS role, pg_get_expr(polqual, polrelid) AS rule
        FROM pg_policy WHERE polrelid = parked AND starts_with(polname, 'outbox_')
    LOOP
        EXECUTE format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY', job);
        EXECUTE format('DROP POLICY IF EXISTS %I ON %s', one.polname, job);
        EXECUTE format('CREATE POLICY %I ON %s ', one.polname, job) || CASE
            WHEN one.polpermissive THEN 'USING (true)'
            ELSE format(  -- the rule begins with "(consumer = "
                'AS RESTRICTIVE TO %s USING (%s OR right(consumer, %s) = %L AND (left(consumer, -%3$s) %5$s)',
                one.role, one.rule, length(suffix), suffix, substr(one.rule, 10))
        END;
    END LOOP;
    DROP TABLE {parked};
END
$move$
