-- Webhook endpoints and their deliveries.

-- name: webhook_add_endpoint
-- Add an endpoint.
-- If it exists with the same secret and `replace` is set, update its URL and event types instead.
INSERT INTO {endpoint} AS e (name, url, events, secret, added_in)
VALUES (%(name)s, %(url)s, %(events)s, %(secret)s, {this_database})
ON CONFLICT (name) DO UPDATE SET url = excluded.url, events = excluded.events
WHERE e.secret = excluded.secret AND (%(replace)s OR (e.url, e.events) = (excluded.url, excluded.events))

-- name: webhook_create_attempt
-- Create the delivery log, with one row for each attempt. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {attempt} (
    position bigint NOT NULL GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    at timestamptz NOT NULL DEFAULT now(),
    seconds float8 NOT NULL,
    attempt integer NOT NULL,
    status integer,
    event_id uuid NOT NULL,
    endpoint text NOT NULL,
    event_type text NOT NULL,
    outcome text NOT NULL,
    detail text NOT NULL
)

-- name: webhook_create_attempt_index
-- Index the delivery log by endpoint.
CREATE INDEX IF NOT EXISTS {index} ON {attempt} (endpoint, position)

-- name: webhook_create_endpoint
-- Create the table of webhook endpoints. It holds references to secrets, never the secrets. Needs CREATE on the schema.
-- `added_in` identifies the database that may send to the endpoint. A copy has another identity.
CREATE TABLE IF NOT EXISTS {endpoint} (
    name text PRIMARY KEY,
    url text NOT NULL,
    events text[] NOT NULL,
    secret text NOT NULL CHECK (secret ~ '^[$].(env|file):'),
    previous_secret text CHECK (previous_secret ~ '^[$].(env|file):'),
    previous_until timestamptz,
    state text NOT NULL DEFAULT 'active' CHECK (state IN ('active', 'paused', 'suspended', 'gone')),
    failures integer NOT NULL DEFAULT 0,
    failing_since timestamptz,
    last_error text NOT NULL DEFAULT '',
    not_before timestamptz,
    -- An upgrade adds the following columns to an existing table.
    added_in text
) WITH (fillfactor = 50)

-- name: webhook_create_ready_index
-- Index the ready jobs by endpoint, so that one endpoint's backlog does not slow down the others.
CREATE INDEX IF NOT EXISTS {index} ON {job} (topic, due_at, position)
WHERE state = 'ready' AND consumer = {consumer}

-- name: webhook_create_status
-- Create the view of each endpoint's state and backlog, which outboxctl status reads too. Each condition on the state matches an index, so delivered jobs are not read.
CREATE OR REPLACE VIEW {status} AS
SELECT e.name, e.url, e.events, e.secret, e.state, e.failures, e.last_error,
       COALESCE(j.waiting, 0) AS waiting, COALESCE(j.dead, 0) AS dead,
       COALESCE(extract(epoch FROM now() - j.oldest), 0)::float8 AS oldest_waiting_seconds
FROM {endpoint} AS e
LEFT JOIN (
    SELECT topic,
           count(*) FILTER (WHERE state <> 'dead') AS waiting,
           count(*) FILTER (WHERE state = 'dead') AS dead,
           min(created_at) FILTER (WHERE state <> 'dead') AS oldest
    FROM {job}
    WHERE consumer = {consumer}
      AND (state IN ('new', 'waiting') OR state = 'ready' OR state = 'later' OR state = 'leased' OR state = 'dead')
    GROUP BY topic
) AS j ON j.topic = e.name

-- name: webhook_find_copied
-- List the endpoints that were added in another database.
SELECT name FROM {endpoint} WHERE added_in <> {this_database} ORDER BY name

-- name: webhook_find_ended
-- Find an endpoint's dead jobs. If event ids are given, find those events' dead or delivered jobs instead.
SELECT position, event_id
FROM {job}
WHERE consumer = {consumer} AND topic = %(name)s AND state IN ('done', 'dead')
  AND (event_id = ANY(%(ids)s::uuid[]) OR (cardinality(%(ids)s::uuid[]) = 0 AND state = 'dead'))

-- name: webhook_forget_failures
-- Forget the failures of an endpoint that is gone or is about to get another URL, and reactivate it unless it is paused.
UPDATE {endpoint}
SET state = CASE WHEN state = 'paused' THEN state ELSE 'active' END,
    failures = 0, failing_since = NULL, last_error = '', not_before = NULL
WHERE name = %(name)s AND secret = %(secret)s AND (state = 'gone' OR url <> %(url)s)

-- name: webhook_grant
-- Allow a role to manage endpoints, and to publish and deliver webhooks.
GRANT SELECT, INSERT, UPDATE, DELETE ON {endpoint}, {attempt}, {status} TO {role}

-- name: webhook_lock_health
-- Lock and read the endpoints whose health is about to change.
-- These are the ones that just failed, and the ones that just succeeded after earlier failures.
SELECT name, url, state, failures, failing_since, last_error, not_before
FROM {endpoint}
WHERE name = ANY(%(failed)s::text[]) OR (name = ANY(%(names)s::text[]) AND failures > 0)
ORDER BY name
FOR NO KEY UPDATE

-- name: webhook_lock_subscribers
-- Read the endpoints that subscribe to any of these event types, and keep them from being removed before their new jobs are committed.
SELECT name, events FROM {endpoint}
WHERE state <> 'gone' AND EXISTS (SELECT FROM unnest(events) AS kind WHERE convert_to(kind, 'UTF8') = ANY(%(types)s::bytea[]))
FOR KEY SHARE

-- name: webhook_log_attempts
-- Append attempts to the delivery log.
INSERT INTO {attempt} (endpoint, event_id, event_type, attempt, outcome, status, seconds, detail)
SELECT endpoint, event_id, event_type, attempt, outcome, status, seconds, detail
FROM json_populate_recordset(NULL::{attempt}, %(attempts)s::json)

-- name: webhook_move
-- Let this database send to all endpoints.
UPDATE {endpoint} SET added_in = {this_database} WHERE added_in IS DISTINCT FROM {this_database}

-- name: webhook_pause
-- Pause an endpoint. One in the state 'gone' is left alone, because it must not start collecting events
-- again.
UPDATE {endpoint} SET state = 'paused' WHERE name = %(name)s AND state <> 'gone'

-- name: webhook_prune_attempts
-- Delete expired rows of the delivery log. Only the oldest `limit` rows are examined.
DELETE FROM {attempt}
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {attempt}
    WHERE position = ANY(ARRAY(SELECT position FROM {attempt} ORDER BY position LIMIT %(limit)s))
      AND at < now() - make_interval(secs => %(retention)s)
    FOR UPDATE SKIP LOCKED
))

-- name: webhook_read_attempts
-- Read the attempts of an endpoint before a position, the newest first. A filter that is NULL matches all.
SELECT position, at, endpoint, event_id, event_type, attempt, outcome, status, seconds, detail
FROM {attempt}
WHERE endpoint = %(name)s
  AND (%(before)s::bigint IS NULL OR position < %(before)s)
  AND (%(event_id)s::uuid IS NULL OR event_id = %(event_id)s)
  AND (NOT %(failed)s OR outcome <> 'delivered')
ORDER BY position DESC
LIMIT %(limit)s

-- name: webhook_read_endpoints
-- Read the URLs and secret references of these endpoints.
SELECT name, url, secret, previous_secret, previous_until FROM {endpoint} WHERE name = ANY(%(names)s::text[])

-- name: webhook_read_status
-- Read the state and backlog of every endpoint.
SELECT name, url, events, secret, state, failures, last_error, waiting, dead, oldest_waiting_seconds
FROM {status}
ORDER BY name

-- name: webhook_retry_ended
-- Retry dead or delivered jobs, and reset their attempt counts. Their waiting time starts again now.
UPDATE {job}
SET state = CASE WHEN queue IS NULL THEN 'ready' ELSE 'new' END,
    attempts = 0, suspect = false, created_at = now(), due_at = now(), ended_at = NULL
WHERE position = ANY(%(positions)b::bigint[]) AND ended_at IS NOT NULL

-- name: webhook_record_database
-- Record this database in the endpoints of an earlier release.
UPDATE {endpoint} SET added_in = {this_database} WHERE added_in IS NULL

-- name: webhook_remove_endpoint
-- Delete an endpoint. Waits for transactions that add jobs for it.
DELETE FROM {endpoint} WHERE name = %(name)s

-- name: webhook_remove_jobs
-- Delete all jobs of an endpoint. The inbox records the undelivered ones as discarded, as in durable_discard.
WITH deleted AS (
    DELETE FROM {job} WHERE consumer = {consumer} AND topic = %(name)s RETURNING consumer, event_id, state
)
INSERT INTO {inbox} (event_id, consumer, discarded_at)
SELECT event_id, consumer, now() FROM deleted WHERE state <> 'done'
ON CONFLICT DO NOTHING

-- name: webhook_retry_now
-- Make the failed jobs of an endpoint due at once.
UPDATE {job} SET due_at = now() WHERE consumer = {consumer} AND state = 'later' AND topic = %(name)s

-- name: webhook_rotate
-- Give an endpoint a new secret. Requests are also signed with the previous secret until the overlap ends.
-- If the endpoint already has this secret, only the overlap is updated.
UPDATE {endpoint}
SET previous_secret = CASE
        WHEN secret <> %(secret)s THEN secret WHEN previous_until > now() THEN previous_secret
    END,
    previous_until = now() + %(overlap)s::interval,
    secret = %(secret)s
WHERE name = %(name)s

-- name: webhook_set_health
-- Store the health of an endpoint.
UPDATE {endpoint}
SET state = %(state)s, failures = %(failures)s, failing_since = %(failing_since)s,
    last_error = %(last_error)s, not_before = %(not_before)s
WHERE name = %(name)s

-- name: webhook_take
-- Lease ready jobs for a registered worker, up to each active endpoint's number of free requests.
-- The endpoints are shuffled, so that the total limit favours none of them.
UPDATE {job}
SET state = 'leased', worker = %(worker)s, taken = taken + 1
WHERE position = ANY(ARRAY(
    SELECT ready.position
    FROM (
        SELECT name, COALESCE(known.free, %(otherwise)s) AS free
        FROM {endpoint}
        LEFT JOIN unnest(%(names)b::text[], %(free)b::integer[]) AS known(name, free) USING (name)
        WHERE state = 'active' AND (not_before IS NULL OR not_before <= %(now)s)
          AND (added_in = {this_database}) IS NOT FALSE AND EXISTS (SELECT FROM {worker} WHERE id = %(worker)s)
        ORDER BY random()
    ) AS endpoint
    CROSS JOIN LATERAL (
        SELECT position
        FROM {job}
        WHERE consumer = {consumer} AND state = 'ready' AND topic = endpoint.name
        ORDER BY due_at, position
        LIMIT endpoint.free
        FOR UPDATE SKIP LOCKED
    ) AS ready
    LIMIT %(limit)s
))
RETURNING position, taken, attempts, suspect, priority, uuid_send(event_id) AS event_id, event_type, topic,
          partition, "offset", key, payload, headers

-- name: webhook_this_database
-- Identify this database as the outbox does. A failover changes nothing, but a dump or a template gives another identity.
(SELECT concat('database ', oid, ' of server ', system_identifier)
 FROM pg_catalog.pg_database, pg_catalog.pg_control_system() WHERE datname = current_database())
