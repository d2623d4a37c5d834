-- Dead letters, and the counts of attempts that crashed a process.

-- name: add_dead_letter
-- Add a dead letter, unless the event already is one.
INSERT INTO {dead_letter} (
    position, consumer, event_id, event_type, topic, partition, "offset", key, payload, headers,
    attempts, first_failed_at, last_failed_at, error
) OVERRIDING SYSTEM VALUE VALUES (
    {number}, %(consumer)s, %(event_id)s, %(event_type)s, %(topic)s, %(partition)s, %(offset)s, %(key)s,
    %(payload)s, %(headers)s, %(attempts)s, %(first_failed_at)s, now(), %(error)s
)
ON CONFLICT (consumer, event_id) DO NOTHING

-- name: clear_attempts
-- Delete the attempt counts of events that did not crash the process.
DELETE FROM {attempt} WHERE consumer = %(consumer)s AND event_id = ANY(%(ids)s)

-- name: clear_finished_attempts
-- Delete the attempt counts that a crash has left behind for events that were committed before it.
DELETE FROM {attempt} AS a USING {inbox} AS i
WHERE a.consumer = %(consumer)s AND (i.event_id, i.consumer) = (a.event_id, a.consumer)

-- name: count_attempt
-- Count an attempt before it is made, so that the count survives a crash of the process.
INSERT INTO {attempt} AS a (event_id, consumer) VALUES (%(event_id)s, %(consumer)s)
ON CONFLICT (event_id, consumer) DO UPDATE SET attempts = a.attempts + 1, last_at = now()
RETURNING attempts

-- name: create_attempt
-- Create the table that counts the attempts of events that may have crashed a process. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {attempt} (
    event_id uuid NOT NULL,
    consumer text COLLATE "C" NOT NULL,
    attempts integer NOT NULL DEFAULT 1,
    last_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (event_id, consumer)
)

-- name: create_dead_letter
-- Create the table of dead letters: events that are not retried any more, with their origin and error. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {dead_letter} (
    position bigint NOT NULL GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    consumer text COLLATE "C" NOT NULL,
    event_id uuid NOT NULL,
    event_type text NOT NULL,
    topic text NOT NULL,
    partition integer NOT NULL,
    "offset" bigint NOT NULL,
    key bytea,
    payload bytea,
    headers jsonb NOT NULL,
    attempts integer NOT NULL,
    first_failed_at timestamptz NOT NULL,
    last_failed_at timestamptz NOT NULL,
    error text NOT NULL,
    UNIQUE (consumer, event_id)
)

-- name: create_member
-- Create the table of running processes. Needs CREATE on the schema.
-- Each process holds an advisory lock for its row. If that lock is free, the process has crashed.
CREATE TABLE IF NOT EXISTS {member} (
    member uuid NOT NULL PRIMARY KEY,
    consumer text COLLATE "C" NOT NULL,
    started_at timestamptz NOT NULL DEFAULT now()
)

-- name: discard_dead_letters
-- Delete dead letters permanently. Their claims stay in the inbox, marked as discarded, so the events are not handled again.
WITH deleted AS (
    DELETE FROM {dead_letter} WHERE position = ANY(%(positions)s) RETURNING position, consumer, event_id
), marked AS (
    UPDATE {inbox} SET discarded_at = now() WHERE (consumer, event_id) IN (SELECT consumer, event_id FROM deleted)
)
SELECT position FROM deleted

-- name: read_discarded_ids
-- Read the ids of the events that a person has discarded, which the consumer will not handle again.
SELECT uuid_send(event_id) FROM {inbox} WHERE consumer = %(consumer)s AND discarded_at IS NOT NULL

-- name: find_attempt
-- Find out whether an attempt of this event was counted and has not ended.
SELECT FROM {attempt} WHERE event_id = %(event_id)s AND consumer = %(consumer)s

-- name: give_back
-- Release this consumer's claims of these events. Needs DELETE on the inbox.
DELETE FROM {inbox} WHERE consumer = %(consumer)s AND event_id = ANY(%(ids)s::uuid[]) RETURNING uuid_send(event_id)

-- name: join_members
-- Register this process; its session holds the lock until the process ends.
WITH joined AS (
    INSERT INTO {member} (member, consumer) VALUES (%(member)s, %(consumer)s) ON CONFLICT DO NOTHING
)
SELECT pg_try_advisory_lock(hashtextextended(%(member)s::text, 0))

-- name: leave_members
-- Delete this process's row on a clean shutdown.
DELETE FROM {member} WHERE member = %(member)s

-- name: list_failed
-- List one kind of failed event: dead letters, dead jobs or parked events. A filter that is NULL matches all.
-- If `whole` is false, payload, headers and traceback are left out, and long keys and types are truncated.
-- The column `error` has the error in its first line, and the traceback in the others.
-- Dead jobs are listed in the order in which they died, the others by position.
SELECT kind, position, consumer, event_id, topic, partition, "offset", attempts,
       CASE WHEN %(whole)s THEN event_type ELSE substring(event_type FOR 2000) END AS event_type,
       CASE WHEN %(whole)s THEN key ELSE substring(key FOR 2000) END AS key,
       CASE WHEN %(whole)s THEN payload END AS payload,
       CASE WHEN %(whole)s THEN headers END AS headers,
       first_failed_at, last_failed_at, split_part(COALESCE(error, ''), chr(10), 1) AS error,
       CASE WHEN %(whole)s AND strpos(error, chr(10)) > 0 THEN substr(error, strpos(error, chr(10)) + 1) END AS traceback
FROM (
    SELECT 'event' AS kind, consumer, position, event_id, topic, partition, "offset", attempts,
           event_type, key, payload, headers, error, first_failed_at, last_failed_at
    FROM {dead_letter}
    WHERE %(kind)s = 'event' AND position > %(after)s
    UNION ALL
    SELECT %(kind)s, CASE WHEN %(kind)s = 'job' THEN consumer ELSE left(consumer, -length(%(suffix)s)) END,
           position, event_id, topic, partition, "offset", attempts,
           event_type, key, payload, headers, error, created_at, ended_at
    FROM {job}
    WHERE %(kind)s = 'job' AND state = 'dead' AND (ended_at, position) > (%(after_time)s, %(after)s)
       OR %(kind)s = 'parked' AND right(consumer, length(%(suffix)s)) = %(suffix)s AND position > %(after)s
) AS failed
WHERE (%(consumer)s::text IS NULL OR consumer IN (%(consumer)s, %(jobs_name)s::text))
  AND (%(event_type)s::text IS NULL OR event_type = %(event_type)s OR %(ignores_case)s AND lower(event_type) = lower(%(event_type)s))
  AND (%(topic)s::text IS NULL OR topic = %(topic)s)
  AND (%(key)s::bytea IS NULL OR key = %(key)s)
  AND (%(event_id)s::uuid IS NULL OR event_id = %(event_id)s)
  AND (%(id_or_key)s::bytea IS NULL OR key IN (%(id_or_key)s, btrim(%(id_or_key)s, ' ')) OR starts_with(event_id::text, %(id_start)s::text))
  AND (%(since)s::timestamptz IS NULL OR last_failed_at >= %(since)s)
  AND (%(error)s::text IS NULL OR position(%(error)s IN split_part(error, chr(10), 1)) > 0)
  AND (%(position)s::bigint IS NULL OR position = %(position)s)
ORDER BY CASE WHEN %(kind)s = 'job' THEN last_failed_at END, position
LIMIT %(limit)s

-- name: retry_dead_letters
-- Park dead letters again. Their positions are below those of all other parked events, and keep the order of the dead letters.
WITH taken AS (
    DELETE FROM {dead_letter} WHERE position = ANY(%(positions)s) RETURNING *
)
INSERT INTO {job} (
    position, consumer, state, queue, priority, due_at, created_at, ended_at,
    event_id, event_type, topic, partition, "offset", key, payload, headers, error
) OVERRIDING SYSTEM VALUE
SELECT position - %(shift)s, consumer || %(suffix)s, CASE WHEN queue IS NULL THEN 'later' ELSE 'new' END,
       CASE WHEN length(queue) > 256 THEN sha256(queue) ELSE queue END, 0,
       now() + make_interval(secs => (%(earlier)s + row_number() OVER (ORDER BY position) - 1) * %(interval)s),
       first_failed_at, last_failed_at, event_id, event_type, topic, partition, "offset", key, payload, headers, error
FROM taken
CROSS JOIN LATERAL (SELECT convert_to(topic, 'UTF8') || '\x00'::bytea || NULLIF(key, '') AS queue) AS named
RETURNING position + %(shift)s

-- name: remove_crashed_members
-- Delete and return the members whose session holds no lock any more: their processes crashed.
DELETE FROM {member}
WHERE consumer = %(consumer)s
  AND member <> %(member)s
  AND pg_try_advisory_xact_lock(hashtextextended(member::text, 0))
RETURNING member
