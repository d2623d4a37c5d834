-- The queries with which the watch samples PostgreSQL.

-- name: watch_data_size
-- Add up the files of all databases, temporary ones included; NULL if the role may not measure a tablespace. Takes no lock.
-- Any role may measure the tablespace of its own database. pg_global is small, and left out if the role may not.
SELECT CASE WHEN bool_and(allowed OR spcname = 'pg_global') THEN
    CAST(sum(CASE WHEN allowed THEN pg_tablespace_size(oid) END) AS bigint)
END AS bytes
FROM (
    SELECT
        oid, spcname,
        pg_has_role('pg_read_all_stats', 'USAGE') OR has_tablespace_privilege(oid, 'CREATE')
            OR oid = (SELECT dattablespace FROM pg_database WHERE datname = current_database()) AS allowed
    FROM pg_tablespace
) AS spaces

-- name: watch_dead_letters
-- Count the outbox's dead letters: all, those that RabbitMQ could not route, and those that block their aggregates (each up to `limit`). List the newest ids.
SELECT jsonb_build_object(
    'dead_letters', (SELECT count(*) FROM (SELECT FROM {dead_letter} LIMIT %(limit)s) AS d),
    'unroutable', (
        SELECT count(*) FROM (SELECT cause FROM {dead_letter} LIMIT %(limit)s) AS u WHERE starts_with(cause, {unroutable})
    ),
    'blocking', (SELECT count(*) FROM (SELECT FROM {dead_letter} WHERE blocks LIMIT %(limit)s) AS b),
    'ids', ARRAY(
        SELECT id::text FROM (SELECT id, failed_at FROM {dead_letter} LIMIT %(limit)s) AS n
        ORDER BY failed_at DESC LIMIT 1000
    )
) AS counts

-- name: watch_oldest_event
-- Read the age of the oldest row of the outbox, in seconds. Needs SELECT on it; takes an ACCESS SHARE lock.
-- Ids are UUIDv7, so the primary key finds the oldest row. Before version 17, an infinite timestamp cannot be subtracted.
SELECT extract(epoch FROM clock_timestamp()) - extract(epoch FROM occurred_at) AS seconds FROM {table} ORDER BY id LIMIT 1

-- name: watch_oldest_event_adopted
-- Read the age of the row with the lowest id, in seconds, or NULL if ids are not ordered by time.
-- Needs SELECT on the table; takes an ACCESS SHARE lock. Without an index on the id it would read the whole table.
SELECT CASE WHEN {ordered} THEN extract(epoch FROM clock_timestamp()) - extract(epoch FROM {occurred_at}::timestamptz) END AS seconds
FROM {table} ORDER BY {id} LIMIT 1

-- name: watch_publisher
-- Read the stored publisher of the outbox, and why it was stored.
SELECT jsonb_build_object('publisher', publisher, 'why', why, 'at', extract(epoch FROM since)) AS stored FROM {publisher}

-- name: watch_relay_objects
-- Read which of the relay's tables this role may read, whether its index exists, its workers, the stripes that they own, and whether a switch is running. Catalogs and pg_locks only.
WITH objects AS (
    SELECT
        c.oid, c.relname, c.relkind,
        has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AS readable
    FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = %(schema)s
        AND c.relname = ANY(ARRAY[%(publisher)s, %(settings)s, %(dead_letter)s, %(index)s])
),
locks AS (
    SELECT l.objid, l.mode
    FROM pg_locks AS l
    WHERE EXISTS (SELECT FROM objects WHERE relname = %(settings)s)
        AND l.locktype = 'advisory' AND l.objsubid = 2 AND l.granted
        AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND CAST(l.classid AS bigint) = (CAST(hashtext(%(lock)s) AS bigint) & 4294967295)
)
SELECT jsonb_build_object(
    'readable', (SELECT coalesce(jsonb_object_agg(relname, readable), '{}') FROM objects WHERE relkind = 'r'),
    'indexed', EXISTS (
        SELECT FROM pg_index AS i
        JOIN objects AS o ON o.oid = i.indexrelid
        WHERE i.indisvalid AND o.relname = %(index)s
    ),
    'history_indexed', EXISTS (
        SELECT FROM pg_class AS c
        JOIN pg_namespace AS n ON n.oid = c.relnamespace
        JOIN pg_index AS i ON i.indexrelid = c.oid
        WHERE n.nspname = %(schema)s AND c.relname = %(history_index)s AND i.indisvalid
            AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(i.indrelid, 'SELECT')
    ),
    'workers', (SELECT count(*) FROM locks WHERE objid = 0 AND mode = 'ShareLock'),
    'switching', EXISTS (SELECT FROM locks WHERE objid = 0 AND mode = 'ExclusiveLock'),
    'held', (SELECT coalesce(jsonb_agg(CAST(objid AS bigint) - 1), '[]') FROM locks WHERE objid > 0)
) AS objects

-- name: watch_relay_oldest
-- Read the age in seconds of the oldest row, and the age and position of the oldest row that no dead letter blocks. Uses the relay's index to find each stripe's first row.
SELECT jsonb_build_object(
    'oldest', extract(epoch FROM clock_timestamp()) - extract(epoch FROM min(a.occurred_at)::timestamptz),
    'oldest_free', extract(epoch FROM clock_timestamp()) - extract(epoch FROM min(b.occurred_at)::timestamptz),
    'oldest_free_position', min(b.position)
) AS ages
FROM generate_series(0, %(stripes)s - 1) AS s (stripe)
LEFT JOIN LATERAL (
    SELECT o.occurred_at FROM {rows} AS o WHERE {stripe_of} = s.stripe ORDER BY o.position LIMIT 1
) AS a ON TRUE
LEFT JOIN LATERAL (
    SELECT o.occurred_at, o.position
    FROM {rows} AS o
    WHERE {stripe_of} = s.stripe
        AND {not_blocked}
    ORDER BY o.position
    LIMIT 1
) AS b ON TRUE

-- name: watch_relay_oldest_published
-- Read how many seconds ago the relay published the history's row with the lowest id, which is usually the oldest.
-- Needs SELECT on the history; takes an ACCESS SHARE lock; uses its index on the id.
SELECT jsonb_build_object('oldest', extract(epoch FROM clock_timestamp() - relayed_at)) AS ages
FROM {history} ORDER BY {id} LIMIT 1

-- name: watch_relay_state
-- Read the relay's settings, and whether a switch to the connector has begun.
SELECT jsonb_build_object(
    'pipeline', s.pipeline,
    'stripes', s.stripes,
    'switch_begun', s.until_position IS NOT NULL
) AS state
FROM {settings} AS s

-- name: watch_row_counts
-- Read the statistics of some tables as one JSON object, by oid and in the order of TableStatistics. Takes no lock.
SELECT coalesce(json_object_agg(oid, ARRAY[
    pg_stat_get_tuples_inserted(oid), pg_stat_get_tuples_updated(oid), pg_stat_get_tuples_deleted(oid),
    pg_stat_get_live_tuples(oid), pg_stat_get_mod_since_analyze(oid),
    pg_stat_get_analyze_count(oid) + pg_stat_get_autoanalyze_count(oid)
]), json_build_object()) AS counts
FROM unnest(CAST({oids} AS oid[])) AS oid

-- name: watch_sample
-- Read the watch's sample: one JSON document, all of it from one snapshot. Catalogs and statistics only (AccessShare);
-- any role may run it, pg_monitor sees more. Ages are in seconds, positions in bytes, times as epoch seconds.
WITH RECURSIVE outbox AS (
    SELECT c.oid, c.relkind, c.relpages, c.reltuples
    FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = %(schema)s AND c.relname = %(table)s AND c.relkind IN ('r', 'p')
),
tree AS (
    SELECT * FROM outbox
    UNION
    SELECT c.oid, c.relkind, c.relpages, c.reltuples
    FROM tree AS t
    JOIN pg_inherits AS i ON i.inhparent = t.oid
    JOIN pg_class AS c ON c.oid = i.inhrelid
),
-- The functions behind pg_stat_all_tables. Joining that view would compute it for every table of the database.
totals AS (
    SELECT
        sum(pg_stat_get_tuples_inserted(oid)) AS inserted, sum(pg_stat_get_tuples_deleted(oid)) AS deleted,
        sum(pg_stat_get_live_tuples(oid)) AS live, sum(pg_stat_get_dead_tuples(oid)) AS dead,
        max(pg_stat_get_last_autovacuum_time(oid)) AS autovacuum_at,
        sum(relpages) AS pages, sum(greatest(reltuples, 0)) AS tuples
    FROM tree
    WHERE relkind = 'r'
),
checkpoint AS (SELECT CAST({checkpoint} AS jsonb) AS last)
SELECT jsonb_build_object(
    'server', jsonb_build_object(
        'version', CAST(current_setting('server_version_num') AS integer),
        'system_identifier', {system_identifier},
        'timeline', (SELECT last -> 'timeline' FROM checkpoint),
        'started_at', extract(epoch FROM pg_postmaster_start_time()),
        'clock', extract(epoch FROM clock_timestamp()),
        'in_recovery', pg_is_in_recovery(),
        'wal_position', {wal_position},
        'redo_position', (SELECT last -> 'redo' FROM checkpoint),
        'checkpoint_at', (SELECT last -> 'at' FROM checkpoint),
        -- Ignore failures from before the server started, because archiving may have been turned off since.
        'archive_failing', (
            SELECT coalesce(last_failed_time > greatest(last_archived_time, pg_postmaster_start_time()), FALSE)
            FROM pg_stat_archiver
        ),
        'archived_at', (SELECT extract(epoch FROM last_archived_time) FROM pg_stat_archiver),
        'stats_reset_at', (SELECT extract(epoch FROM stats_reset) FROM pg_stat_archiver),
        'free_wal_senders', CAST(current_setting('max_wal_senders') AS integer) - (SELECT count(*) FROM pg_stat_replication),
        'monitor', pg_has_role('pg_monitor', 'USAGE')
    ),
    'denied', ({watch_find_denied}),
    'settings', (
        SELECT jsonb_object_agg(name, jsonb_build_array(setting, unit))
        FROM pg_settings WHERE name = ANY(%(settings)s)
    ),
    'slots', (SELECT coalesce(jsonb_agg(s), '[]') FROM ({read_slots}) AS s),
    'publications', ({read_publication_comments}),
    'identity', {identity},
    'transactions', (
        SELECT coalesce(jsonb_agg(t ORDER BY greatest(t.xid_age, t.xmin_age) DESC), '[]')
        FROM (SELECT * FROM ({read_transactions}) AS every ORDER BY greatest(xid_age, xmin_age) DESC LIMIT 20) AS t
    ),
    'outbox', (
        SELECT jsonb_build_object(
            'inserted', coalesce(t.inserted, 0),
            'deleted', coalesce(t.deleted, 0),
            'live', coalesce(t.live, 0),
            'dead', coalesce(t.dead, 0),
            'autovacuum_seconds', extract(epoch FROM clock_timestamp() - t.autovacuum_at),
            'bytes', coalesce(t.pages, 0) * 8192,
            'estimated_rows', coalesce(CAST(t.tuples AS bigint), 0),
            'unlogged', (SELECT relpersistence = 'u' FROM pg_class WHERE oid = o.oid),
            'partitions', ARRAY(
                SELECT n.nspname || '.' || c.relname
                FROM tree JOIN pg_class AS c USING (oid) JOIN pg_namespace AS n ON n.oid = c.relnamespace
                WHERE c.relispartition AND c.relkind = 'r' AND c.oid <> o.oid
                ORDER BY c.oid DESC LIMIT 20
            ),
            'readable', has_table_privilege(o.oid, 'SELECT')
                AND has_schema_privilege(CAST(%(schema)s AS text), 'USAGE'),
            'stats_reset_at', (
                SELECT extract(epoch FROM pg_stat_get_db_stat_reset_time(oid))
                FROM pg_database WHERE datname = current_database()
            )
        )
        FROM outbox AS o, totals AS t
    ),
    'id_indexed', EXISTS (
        SELECT
        FROM outbox AS o
        JOIN pg_index AS i ON i.indrelid = o.oid
        JOIN pg_attribute AS a ON a.attrelid = o.oid AND a.attnum = i.indkey[0]
        WHERE a.attname = CAST(%(id)s AS text) AND i.indisvalid AND i.indpred IS NULL
            AND pg_index_column_has_property(i.indexrelid, 1, 'orderable')
    ),
    'counts', ({outbox_counts}),
    'heartbeat_senders', (
        SELECT count(*) FROM pg_stat_activity
        WHERE application_name = %(heartbeat_sender)s AND %(heartbeat_sender)s <> '' AND datname = current_database()
    )
) AS sample

-- name: watch_session
-- Set up the watch's session: read-only, short statement and lock time-outs, no idle time-out between transactions, names resolved in pg_catalog only.
-- Its statements take longer to plan or compile than to run, so each is planned once and none is compiled.
SELECT
    pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', FALSE),
    pg_catalog.set_config('default_transaction_read_only', 'on', FALSE),
    pg_catalog.set_config('plan_cache_mode', 'force_generic_plan', FALSE),
    pg_catalog.set_config('jit', 'off', FALSE),
    pg_catalog.set_config('statement_timeout', %(statement_timeout)s, FALSE),
    pg_catalog.set_config('lock_timeout', %(lock_timeout)s, FALSE),
    pg_catalog.set_config('idle_in_transaction_session_timeout', '10s', FALSE),
    pg_catalog.set_config('idle_session_timeout', '0', FALSE)

-- name: watch_shard_filter
-- Read the row filter that applies to the outbox in the publication of a shard; '' if none does. AccessShare.
-- No row if the table is not a member by its name.
WITH entries AS ({entries})
SELECT CASE
    WHEN EXISTS (SELECT FROM entries AS s WHERE s.prpubid = p.oid AND s.pnnspid = n.oid) THEN ''
    ELSE coalesce(pg_get_expr(r.prqual, r.prrelid), '')
END AS row_filter
FROM pg_publication AS p
JOIN entries AS r ON r.prpubid = p.oid
JOIN pg_class AS c ON c.oid = r.prrelid
JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE p.pubname = %(publication)s AND n.nspname = %(schema)s AND c.relname = %(table)s

-- name: watch_find_denied
-- List those of these functions that the server lacks, or that this role may not execute.
SELECT ARRAY(
    SELECT signature FROM unnest(CAST(%(functions)s AS text[])) AS signature
    WHERE has_function_privilege(to_regprocedure(signature), 'EXECUTE') IS NOT TRUE
)

-- name: watch_read_checkpoint
-- Read the timeline, the redo position and the start time of the last checkpoint.
SELECT jsonb_build_object('timeline', timeline_id, 'redo', redo_lsn - '0/0', 'at', extract(epoch FROM checkpoint_time))
FROM pg_control_checkpoint()

-- name: watch_read_spill_file_bytes
-- Add up the files in which the slots' readers keep large transactions. Needs pg_monitor and PostgreSQL 15.
SELECT CAST(coalesce(sum(file.size), 0) AS bigint)
FROM (SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND active) AS slot,
    pg_ls_replslotdir(slot.slot_name) AS file
WHERE file.name <> 'state'

-- name: watch_read_system_identifier
-- Read the server's system identifier.
SELECT CAST(system_identifier AS text) FROM pg_control_system()

-- name: watch_read_unarchived_since
-- Read since when the oldest WAL file has waited for the archiver. Needs pg_monitor.
SELECT CAST(extract(epoch FROM min(modification)) AS float8) FROM pg_ls_archive_statusdir()
WHERE right(name, 6) = '.ready' AND current_setting('archive_mode') <> 'off'

-- name: watch_read_wal_dir_bytes
-- Add up the files in pg_wal. Needs pg_monitor.
SELECT CAST(coalesce(sum(size), 0) AS bigint) FROM pg_ls_waldir()

-- name: watch_read_wal_position
-- Read the end of the WAL, in bytes: written on a primary, received or replayed on a standby.
SELECT coalesce(
    CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_lsn() ELSE greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) END - '0/0',
    0
)

-- name: watch_count_inbox_dead_letters
-- Count the dead letters of the consumers in these groups, up to `limit` for each. Reads only the names of consumers and groups.
SELECT g.group_id, g.consumer, (SELECT count(*) FROM (SELECT FROM {dead_letter} WHERE consumer = g.consumer LIMIT %(limit)s) AS d)
FROM (SELECT DISTINCT group_id, consumer FROM {group} WHERE group_id = ANY (%(groups)s::text[])) AS g

-- name: watch_count_inbox_incompatible
-- Count a consumer's parked events and jobs that wait for code which can read them, up to `limit`. Reads nothing of an event.
SELECT count(*)
FROM (
    SELECT FROM {job}
    WHERE consumer IN (%(consumer)s, %(consumer)s || ' (parked)') AND incompatible AND state NOT IN ('done', 'dead')
    LIMIT %(limit)s
) AS waiting

-- name: watch_find_inboxes
-- Find the consumers' inboxes by their tables of groups and dead letters, and read a role's privileges on them.
-- NULL stands for the current role, and a role that does not exist has the privileges of PUBLIC. Catalogs only.
SELECT
    n.nspname::text AS schema,
    left(g.relname, -length('_group')) AS name,
    has_schema_privilege(r.name, n.oid, 'USAGE') AS uses_schema,
    bool_and(has_column_privilege(r.name, a.attrelid, a.attnum, 'SELECT')) AS may_count,
    has_table_privilege(r.name, d.oid, 'SELECT') AS may_list,
    pg_has_role(g.relowner, 'USAGE') AND pg_has_role(d.relowner, 'USAGE') AS owns_tables,
    pg_has_role(n.nspowner, 'USAGE') AS owns_schema,
    progress.has_progress,
    progress.may_read_progress
FROM pg_class AS d
JOIN pg_namespace AS n ON n.oid = d.relnamespace
JOIN pg_class AS g ON g.relnamespace = n.oid AND g.relname = (left(d.relname, -length('_dead_letter')) || '_group')::name
JOIN pg_attribute AS a ON a.attrelid IN (d.oid, g.oid)
    AND (a.attrelid, a.attname) IN ((d.oid, 'consumer'), (g.oid, 'consumer'), (g.oid, 'group_id'))
CROSS JOIN (
    SELECT coalesce((SELECT rolname FROM pg_roles WHERE rolname = coalesce(%(role)s::text, current_user::text)), 'public')
) AS r (name)
CROSS JOIN LATERAL (
    SELECT count(*) = 8 AS has_progress, count(*) FILTER (WHERE has_column_privilege(r.name, c.oid, b.attnum, 'SELECT')) = 8 AS may_read_progress
    FROM pg_class AS c
    JOIN pg_attribute AS b ON b.attrelid = c.oid
    WHERE c.relnamespace = n.oid AND c.relkind = 'r' AND (
        c.relname = (left(g.relname, -length('_group')) || '_position')::name AND b.attname IN ('group_id', 'topic', 'partition', 'topic_id', 'offset')
        OR c.relname = (left(g.relname, -length('_group')) || '_job')::name AND b.attname IN ('consumer', 'state', 'incompatible')
    )
) AS progress
WHERE d.relname LIKE '%%\_dead\_letter' AND d.relkind = 'r' AND g.relkind = 'r' AND d.relpersistence <> 't'
GROUP BY n.oid, n.nspname, n.nspowner, g.relname, g.relowner, d.oid, d.relowner, r.name, progress.has_progress, progress.may_read_progress
HAVING count(*) = 3
ORDER BY 1, 2

-- name: watch_read_inbox_positions
-- Read the saved positions of these groups. If a retired consumer has used the same group, its position is the lower one.
SELECT group_id, topic, partition, topic_id, max("offset")
FROM {positions}
WHERE group_id = ANY (%(groups)s::text[])
GROUP BY group_id, topic, partition, topic_id
