-- Reading and removing rows, and the locks of the relay's workers.

-- name: relay_archive_batch
-- Move the rows of a published batch to the history, in one statement.
WITH gone AS (
    DELETE FROM {table}
    WHERE {id} = ANY (%(published)s::{id_type}[])
    RETURNING *
)
INSERT INTO {history} ({columns})
SELECT {columns} FROM gone

-- name: relay_database_id
-- Read the id of this database, which is a hash of its oid and its server's start time.
SELECT hashtextextended(extract(epoch FROM pg_postmaster_start_time())::text || ' ' || oid::text, 0) AS id
FROM pg_database
WHERE datname = current_database()

-- name: relay_delete_batch
-- Delete the rows of a published batch.
DELETE FROM {table}
WHERE {id} = ANY (%(published)s::{id_type}[])

-- name: relay_has_batch
-- Read whether a relay has ever started a batch in this database.
SELECT EXISTS (SELECT FROM {batch} WHERE stripe >= 0)

-- name: relay_last_position
-- Read the last value of the outbox's position sequence, independent of any snapshot. Returns no row if sessions cache values or writers can set the position themselves.
SELECT coalesce(pg_sequence_last_value(seqrelid), 0)
FROM pg_sequence
JOIN pg_attribute ON attrelid = to_regclass(%(table)s) AND attname = %(column)s::text AND attidentity = 'a'
WHERE seqrelid = pg_get_serial_sequence(%(table)s, %(column)s::text)::regclass AND seqcache = 1

-- name: relay_listen
-- Subscribe to the notifications of transactions that wrote into the outbox.
LISTEN {channel}

-- name: relay_mark_cut_off
-- Mark this session's worker as cut off from the broker, with a shared advisory lock.
SELECT pg_try_advisory_lock_shared(hashtext(%(lock)s || ' cut off'), 0) AS marked

-- name: relay_read_backlog
-- Read the range of positions that wait to be published, and count the dead letters up to `limit`. The range starts at the first row that no dead letter blocks. Uses the relay's index.
SELECT min(head.position), max(tail.position), (SELECT count(*) FROM (SELECT FROM {dead_letter} LIMIT %(limit)s) AS d)
FROM generate_series(0, %(stripes)s - 1) AS s (stripe)
CROSS JOIN LATERAL (
    SELECT o.position
    FROM {rows} AS o
    WHERE {stripe_of} = s.stripe
        AND {not_blocked}
    ORDER BY o.position
    LIMIT 1
) AS head
CROSS JOIN LATERAL (
    SELECT o.position
    FROM {rows} AS o
    WHERE {stripe_of} = s.stripe AND o.position >= head.position
    ORDER BY o.position DESC
    LIMIT 1
) AS tail

-- name: relay_read_batch
-- Read the number and the row ids of a stripe's last batch.
SELECT n, ids::text[] FROM {batch} WHERE stripe = %(stripe)s ORDER BY n DESC LIMIT 1

-- name: relay_read_database
-- Read the id of this database, and the id that relay_write_database has stored.
SELECT ({database_id}), (SELECT max(n) FROM {batch} WHERE stripe = -1)

-- name: relay_read_lowest_positions
-- Read the lowest position at which each stripe has a dead letter, or a row that is not of `held_types`, at most `until` + 1. Uses the relay's index; reads all dead letters.
WITH dead AS MATERIALIZED (
    SELECT {stripe_of} AS stripe, min(position) AS position FROM {dead_letter} GROUP BY 1
)
SELECT
    s.stripe,
    least(
        (
            SELECT o.position
            FROM {rows} AS o
            WHERE {stripe_of} = s.stripe AND o.position >= s.start AND o.position <= %(until)s
                AND coalesce({only_topic}, o.aggregate_type, '') <> ALL (%(held_types)s::text[])
            ORDER BY o.position
            LIMIT 1
        ),
        (SELECT d.position FROM dead AS d WHERE d.stripe = s.stripe),
        %(until)s + 1
    )
FROM unnest(%(stripes)s::integer[], %(starts)s::bigint[]) AS s (stripe, start)

-- name: relay_read_next
-- Delete or archive a stripe's published rows, select the next rows in the order of their positions, and store them as batch n, in one statement. The batch ends with the row that reaches `max_bytes`, uncompressed. `bytes` is the running total.
WITH published AS MATERIALIZED (
    SELECT %(published)s::{id_type}[] AS ids
),
found AS (
    SELECT *
    FROM {rows} AS o
    WHERE {stripe_of} = %(stripe)s
        AND o.id NOT IN (SELECT unnest(ids) FROM published)
        AND o.position >= %(start)s
        AND o.position <= %(until)s
        AND coalesce({only_topic}, o.aggregate_type, '') <> ALL (%(held_types)s::text[])
        AND {not_blocked}
    ORDER BY position
    LIMIT %(limit)s
),
-- Without OFFSET, a payload would be converted once for each use. Without ORDER BY, all rows would be converted
-- and then sorted for the window.
texts AS (
    SELECT
        position, id, aggregate_type, aggregate_id, event_type, event_version::text, {payload_on_the_wire} AS payload,
        occurred_at::text, traceparent, correlation_id, causation_id, headers::text, {header_array} AS header_values
    FROM found
    ORDER BY position
    OFFSET 0
),
sized AS MATERIALIZED (
    SELECT
        *,
        row_number() OVER so_far AS number,
        sum(
            coalesce(octet_length(payload), 0) + coalesce(octet_length(headers), 0) + octet_length(concat(
                aggregate_type, aggregate_id, event_type, traceparent, correlation_id, causation_id, header_values
            ))
        ) OVER so_far AS bytes
    FROM texts
    WINDOW so_far AS (ORDER BY position ROWS UNBOUNDED PRECEDING)
),
-- PostgreSQL evaluates only the rows of a WITH query that are fetched (docs, "SELECT in WITH"). The next two
-- LIMITs therefore keep it from decompressing the rows after the batch.
last AS MATERIALIZED (
    SELECT coalesce((SELECT number FROM sized WHERE bytes >= %(max_bytes)s LIMIT 1), %(limit)s) AS number
),
next AS MATERIALIZED (
    SELECT * FROM sized WHERE number <= (SELECT number FROM last) LIMIT (SELECT number FROM last)
),
noted AS (
    INSERT INTO {batch} (stripe, n, ids)
    SELECT %(stripe)s, %(n)s, array_agg(id ORDER BY position) FROM next HAVING count(*) > 0
),
forgotten AS (
    DELETE FROM {batch}
    WHERE stripe = %(stripe)s
        AND n = (SELECT b.n FROM {batch} AS b WHERE b.stripe = %(stripe)s ORDER BY b.n DESC LIMIT 1)
        AND EXISTS (SELECT FROM next)
),
gone AS (
    DELETE FROM {table}
    WHERE {id} = ANY ((SELECT ids FROM published)::{id_type}[])
    {returning}
){archived}
SELECT
    bytes, id::text, aggregate_type, aggregate_id, event_type, event_version, payload,
    occurred_at, traceparent, correlation_id, causation_id, headers, header_values
FROM next
ORDER BY position

-- name: relay_read_waiting_stripes
-- Read which stripes have rows that may be published. Uses the relay's index.
SELECT s.stripe
FROM unnest(%(stripes)s::integer[], %(starts)s::bigint[]) AS s (stripe, start)
WHERE EXISTS (
    SELECT FROM {rows} AS o
    WHERE {stripe_of} = s.stripe
        AND o.position >= s.start
        AND o.position <= %(until)s
        AND coalesce({only_topic}, o.aggregate_type, '') <> ALL (%(held_types)s::text[])
        AND {not_blocked}
)

-- name: relay_read_workers
-- Read the number of relay workers, how many of them are cut off from the broker, the stripes that are owned, and whether the connector's slot exists. Reads pg_locks.
SELECT
    count(*) FILTER (WHERE classid = hashtext(%(lock)s)::oid AND objid = 0) AS workers,
    count(*) FILTER (WHERE classid <> hashtext(%(lock)s)::oid) AS cut_off,
    coalesce(array_agg(objid::bigint - 1) FILTER (WHERE objid > 0), ARRAY[]::bigint[]) AS held,
    EXISTS (SELECT FROM pg_replication_slots WHERE slot_name ~ ('^' || %(slot)s || '(_[0-9]+of[0-9]+)?$')) AS slot
FROM pg_locks
WHERE locktype = 'advisory' AND objsubid = 2 AND granted
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND classid IN (hashtext(%(lock)s)::oid, hashtext(%(lock)s || ' cut off')::oid)

-- name: relay_read_writers
-- Read which open transactions hold the lock of an INSERT into the outbox, and so may have rows that are not visible yet. Reads pg_locks.
SELECT DISTINCT virtualtransaction
FROM pg_locks
WHERE locktype = 'relation' AND mode = 'RowExclusiveLock'
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND (
        relation = %(table)s::regclass
        OR relation IN (SELECT relid FROM pg_partition_tree(%(table)s::regclass))
    )

-- name: relay_release_stripe_lock
-- Release the session-level advisory lock of a stripe.
SELECT pg_advisory_unlock(hashtext(%(lock)s), %(stripe)s + 1) AS given

-- name: relay_set_backlog_session
-- Set up the session that measures the backlog: plans that use the relay's index, and a time limit.
SELECT
    set_config('enable_seqscan', 'off', false),
    set_config('enable_bitmapscan', 'off', false),
    set_config('jit', 'off', false),
    set_config('statement_timeout', %(milliseconds)s, false)

-- name: relay_set_session
-- Set up the relay's session: permission to delete rows, output formats, plans that use the relay's index, synchronous commit, time-outs that end a hung owner's session.
SELECT
    set_config('outbox.allow_delete', 'on', false),
    set_config('TimeZone', 'UTC', false),
    set_config('DateStyle', 'ISO', false),
    set_config('enable_seqscan', 'off', false),
    set_config('enable_bitmapscan', 'off', false),
    set_config('jit', 'off', false),
    set_config('default_transaction_isolation', 'read committed', false),
    set_config('synchronous_commit', CASE current_setting('synchronous_commit') WHEN 'off' THEN 'on' ELSE current_setting('synchronous_commit') END, false),
    set_config('tcp_user_timeout', %(idle_milliseconds)s, false),
    set_config('idle_session_timeout', %(idle_milliseconds)s, false),
    set_config('idle_in_transaction_session_timeout', %(idle_milliseconds)s, false)

-- name: relay_try_maintenance_lock
-- Try to take the session-level advisory lock that lets only one process compare and prune for the relay.
SELECT pg_try_advisory_lock(hashtext(%(lock)s || ' maintenance'), 0) AS taken

-- name: relay_try_stripe_lock
-- Take the session-level advisory lock of a stripe, if it is free.
SELECT pg_try_advisory_lock(hashtext(%(lock)s), %(stripe)s + 1) AS taken

-- name: relay_try_worker_lock
-- Register this session as a relay worker with a shared advisory lock; fails while a switch blocks the start of workers.
SELECT pg_try_advisory_lock_shared(hashtext(%(lock)s), 0) AS entered

-- name: relay_unmark_cut_off
-- Release the lock of relay_mark_cut_off.
SELECT pg_advisory_unlock_shared(hashtext(%(lock)s || ' cut off'), 0) AS unmarked

-- name: relay_write_database
-- Store the id of this database in the table of batches, under stripe -1. Writes nothing if it is stored already.
WITH this AS (
{database_id}),
forgotten AS (
    DELETE FROM {batch} WHERE stripe = -1 AND n <> (SELECT id FROM this)
)
INSERT INTO {batch} (stripe, n, ids)
SELECT -1, id, '{{}}' FROM this
ON CONFLICT DO NOTHING
