-- The job table, its indexes, its trigger, the function that finishes a job, and the table of workers.

-- name: durable_check_finish_job
-- Check the function that finishes a job: may this role call it, and is its owner trusted? No row if it is missing.
-- It runs with the worker's privileges, and CREATE OR REPLACE keeps the owner of a function that somebody else has created.
SELECT has_function_privilege(p.oid, 'EXECUTE'),
       pg_has_role(p.proowner, c.relowner, 'MEMBER') OR pg_get_userbyid(p.proowner) = current_user
FROM pg_proc AS p, pg_class AS c
WHERE p.oid = to_regprocedure(%(function)s)::oid AND c.oid = to_regclass(%(job)s)::oid

-- name: durable_create_behind_index
-- Index the jobs behind the head of their queue, to find the next one.
CREATE INDEX IF NOT EXISTS {index} ON {job} (consumer, queue, position) WHERE state IN ('new', 'waiting')

-- name: durable_create_ended_index
-- Index the ended jobs that are kept: dead ones, and done ones until they are purged.
CREATE INDEX IF NOT EXISTS {index} ON {job} (consumer, state, ended_at) WHERE state IN ('done', 'dead')

-- name: durable_create_finish_job
-- Create the function that finishes a leased job and promotes the next job of its queue. Needs CREATE on the schema.
-- Planning these statements takes five times as long as running them, and PL/pgSQL caches their plans.
-- With sequential scans and sorts disabled, a plan that was made for an empty table stays good when the table grows.
-- The caller passes the search_path of the job table, because a migration does not know it and a handler may change its own.
-- The SET clause restores the caller's search_path. The last statement has a new snapshot, so it sees jobs added meanwhile.
-- FOR UPDATE makes it go on to the next job if the first one is being cancelled.
CREATE OR REPLACE FUNCTION {finish_job}(path text, job_position bigint, token integer, holder bigint, keep boolean)
RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_sort = off SET jit = off
AS $finish_job$
DECLARE
    job_consumer text COLLATE "C";
    job_queue bytea;
BEGIN
    path := set_config('search_path', path || ', pg_temp', true);

    IF keep THEN
        UPDATE {job} SET state = 'done', ended_at = now(), worker = NULL, error = NULL
        WHERE position = job_position AND taken = token AND worker = holder
        RETURNING consumer, queue INTO job_consumer, job_queue;
    ELSE
        DELETE FROM {job} WHERE position = job_position AND taken = token AND worker = holder
        RETURNING consumer, queue INTO job_consumer, job_queue;
    END IF;

    IF NOT FOUND THEN
        RAISE undefined_object USING MESSAGE = 'outbox_job_is_lost';
    ELSIF job_queue IS NOT NULL THEN
        UPDATE {job}
        SET state = CASE WHEN due_at > now() THEN 'later' ELSE 'ready' END
        WHERE position = (
            SELECT behind.position
            FROM {job} AS behind
            WHERE behind.consumer = job_consumer AND behind.queue BETWEEN job_queue AND job_queue
              AND behind.state IN ('new', 'waiting')
            ORDER BY behind.queue, behind.position
            LIMIT 1
            FOR UPDATE
        );
    END IF;
END $finish_job$

-- name: durable_create_head_index
-- Allow each queue at most one head, so that two jobs with the same key never run at the same time.
CREATE UNIQUE INDEX IF NOT EXISTS {index} ON {job} (consumer, queue)
WHERE state IN ('ready', 'later', 'leased') AND queue IS NOT NULL

-- name: durable_create_id_index
-- Index the jobs that can be cancelled.
CREATE INDEX IF NOT EXISTS {index} ON {job} (event_id) WHERE state IN ('new', 'waiting', 'ready', 'later') AND attempts = 0

-- name: durable_create_incompatible_index
-- Index the jobs and parked events that wait for code which can read them.
CREATE INDEX IF NOT EXISTS {index} ON {job} (consumer) WHERE incompatible AND state NOT IN ('done', 'dead')

-- name: durable_create_job
-- Create the table of jobs and parked events. Needs CREATE on the schema.
-- `incompatible` is true if the last attempt was made by code that cannot read the payload.
-- Each page keeps free space, so that an updated row can stay on its page.
-- Vacuum starts after a fixed number of dead rows, whatever the size of the table.
CREATE TABLE IF NOT EXISTS {job} (
    position bigint NOT NULL GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    due_at timestamptz NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    ended_at timestamptz,
    worker bigint,
    "offset" bigint NOT NULL,
    partition integer NOT NULL,
    taken integer NOT NULL DEFAULT 0,
    attempts integer NOT NULL DEFAULT 0,
    priority smallint NOT NULL,
    suspect boolean NOT NULL DEFAULT false,
    event_id uuid NOT NULL,
    consumer text COLLATE "C" NOT NULL,
    state text COLLATE "C" NOT NULL
        CHECK (state IN ('new', 'waiting', 'ready', 'later', 'leased', 'done', 'dead')),
    queue bytea,
    event_type text NOT NULL,
    topic text NOT NULL,
    key bytea,
    payload bytea,
    headers jsonb NOT NULL,
    error text,
    -- An upgrade adds the following columns to an existing table.
    incompatible boolean NOT NULL DEFAULT false
) WITH (
    fillfactor = 70,
    autovacuum_vacuum_scale_factor = 0,
    autovacuum_vacuum_threshold = 5000,
    autovacuum_analyze_scale_factor = 0,
    autovacuum_analyze_threshold = 20000,
    autovacuum_vacuum_cost_delay = 0
)

-- name: durable_create_later_index
-- Index the jobs that are not due yet.
CREATE INDEX IF NOT EXISTS {index} ON {job} (consumer, due_at) WHERE state = 'later'

-- name: durable_create_leased_index
-- Index the jobs that a worker has leased.
CREATE INDEX IF NOT EXISTS {index} ON {job} (consumer, worker) WHERE state = 'leased'

-- name: durable_create_new_index
-- Index the jobs that are not yet sorted into their queue.
CREATE INDEX IF NOT EXISTS {index} ON {job} (consumer, position) WHERE state = 'new'

-- name: durable_create_ready_index
-- Index the jobs that a worker may take, in the order in which they are taken: the cost of taking does not depend on how many jobs wait.
CREATE INDEX IF NOT EXISTS {index} ON {job} (consumer, priority DESC, position) WHERE state = 'ready'

-- name: durable_create_timer_index
-- Index the timers in the order in which they join their queues, so that many with the same time need no sorting.
CREATE INDEX IF NOT EXISTS {index} ON {job} (consumer, due_at, position) WHERE state = 'later' AND {is_timer}

-- name: durable_create_trigger
-- Create the trigger that puts a new job into the queue of its key, whatever its topic, or leaves it outside as a timer.
-- The table decides this, so that all processes agree on the queues, whichever release they run.
-- The jobs that exist are placed by the same rules, in their present order. An attempt that is running then starts again.
DO $trigger$ BEGIN
    IF EXISTS (
        SELECT FROM pg_catalog.pg_class
        WHERE oid = pg_catalog.to_regclass({job_name}) AND pg_catalog.pg_has_role(relowner, 'USAGE')
          AND NOT EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = pg_class.oid AND tgname = 'place_job')
    ) THEN
        DROP FUNCTION IF EXISTS {place_job}();
        CREATE FUNCTION {place_job}() RETURNS trigger LANGUAGE plpgsql AS $place_job$
        DECLARE
            key bytea := NEW.key;
        BEGIN
            IF NEW.due_at > clock_timestamp() THEN
                NEW.state := 'later';
                NEW.queue := NULL;
            ELSE
                NEW.queue := {queue_of_key};
            END IF;
            RETURN NEW;
        END $place_job$;

        CREATE TRIGGER place_job BEFORE INSERT ON {job} FOR EACH ROW
        WHEN (NEW.state = 'new' AND NEW.consumer <> {webhooks} AND right(NEW.consumer, {suffix_length}) <> {suffix})
        EXECUTE FUNCTION {place_job}();

        UPDATE {job}
        SET queue = CASE WHEN taken > 0 OR due_at <= now() THEN {queue_of_key} END, worker = NULL,
            state = CASE WHEN state = 'dead' THEN state WHEN taken > 0 OR due_at <= now() THEN 'new' ELSE 'later' END
        WHERE state <> 'done' AND (consumer, key) IN (
            SELECT consumer, key FROM {job}
            WHERE state <> 'done' AND queue IS NOT NULL AND (topic <> '' OR taken = 0 AND due_at > now())
              AND consumer <> {webhooks} AND right(consumer, {suffix_length}) <> {suffix}
        );
    END IF;
END $trigger$

-- name: durable_create_worker
-- Create the table of workers and their leases. Needs CREATE on the schema.
-- A renewal changes only the lease column, which is not indexed, so it is a cheap HOT update.
CREATE TABLE IF NOT EXISTS {worker} (
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    since timestamptz NOT NULL DEFAULT now(),
    alive_until timestamptz NOT NULL,
    backend_start timestamptz,
    backend integer NOT NULL,
    consumer text COLLATE "C" NOT NULL,
    name text NOT NULL
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 200)

-- name: durable_find_trigger
-- Return a row if the job table has its trigger.
SELECT 1 FROM pg_trigger WHERE tgrelid = to_regclass(%(job)s)::oid AND tgname = 'place_job' AND tgenabled <> 'D'

-- name: durable_grant
-- Allow a role to run workers.
GRANT SELECT, INSERT, UPDATE, DELETE ON {worker} TO {role}

-- name: durable_grant_finish_job
-- Allow a role to finish jobs. Every role may, unless the owner's default privileges exclude PUBLIC.
GRANT EXECUTE ON FUNCTION {finish_job}(text, bigint, integer, bigint, boolean) TO {role}

-- name: durable_is_function_outdated
-- A condition: the function that finishes a job is missing, or this role owns an earlier version of it.
NOT EXISTS (
    SELECT FROM pg_catalog.pg_proc
    WHERE oid = pg_catalog.to_regprocedure({function}) AND (md5(prosrc) = {digest} OR NOT pg_catalog.pg_has_role(proowner, 'USAGE'))
)

-- name: durable_queue_of_key
-- The name of the queue of a job's `key`. A long name is hashed to fit an index entry.
CASE WHEN length(key) < 256 THEN decode('00', 'hex') || key ELSE sha256(decode('00', 'hex') || key) END
