-- Comparing rows with records, and the tables that remember the result.

-- name: checkpoint_create
-- Create the one-row table of the reconciliation's checkpoint. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {table} (
    only_row boolean NOT NULL PRIMARY KEY DEFAULT true CHECK (only_row),
    version uuid NOT NULL,
    state jsonb NOT NULL
)

-- name: checkpoint_read
-- Read the checkpoint's version, and its state unless the caller has that version already.
SELECT version, CASE WHEN version IS DISTINCT FROM %(version)s::uuid THEN state::text END FROM {table}

-- name: checkpoint_write
-- Store the checkpoint. Returns no row if another process has stored one since the expected version.
INSERT INTO {table} AS stored (version, state) VALUES (%(version)s, %(state)s)
ON CONFLICT (only_row) DO UPDATE SET version = excluded.version, state = excluded.state
WHERE stored.version = %(expected)s::uuid
RETURNING version

-- name: reconcile_among
-- Select the rows that have one of the given numbers and meet a condition.
(({number})::bigint <@ {only}::int8multirange AND {condition})

-- name: reconcile_match
-- Find the rows of a topic's records by id, key and digest (in hex). If `fence` is OFFSET 0, each record gets a separate lookup.
SELECT array_agg(o.number), array_agg(r.place - 1), array_agg(date_part('epoch', o.occurred_at))
FROM unnest(%(ids)s::{id_type}[], string_to_array(%(keys)s::text, ','), string_to_array(%(digests)s::text, ','))
    WITH ORDINALITY AS r (id, key, digest, place)
CROSS JOIN LATERAL (SELECT number, kind, key, content, occurred_at FROM ({rows_by_id}) AS o WHERE o.id = r.id {fence}) AS o
WHERE o.number BETWEEN %(first)s::bigint AND %(last)s::bigint
    AND replace(%(template)s::text, '{{aggregate_type}}', coalesce(o.kind, '')) = %(topic)s::text
    AND (r.key IS NULL OR r.key = encode(convert_to(coalesce(o.key, ''), 'UTF8'), 'hex'))
    AND coalesce(nullif(r.digest, '') = encode(sha256(nullif(o.content, '')), 'hex'), true)

-- name: reconcile_physical_number
-- Number a row by its table, page and line. A page of 8 kB has at most 291 lines.
((array_position({leaves}::oid[], tableoid)::bigint << 44)
    + (ctid::text::point)[0]::bigint * (current_setting('block_size')::integer / 16) + (ctid::text::point)[1]::bigint)

-- name: reconcile_range
-- Select the rows of a comparison. A limit that is NULL selects all rows.
({since}::timestamptz IS NULL OR {occurred_at} >= {since})
AND ({after}::bigint IS NULL OR {position} > {after})
AND {of_shard}

-- name: reconcile_rank_by_time
-- Order rows by their times, and those of one microsecond by their positions, which are below 1e19.
extract(epoch FROM {occurred_at}) * 1e25 + coalesce({position}::bigint, 0)

-- name: reconcile_read_compacted
-- Read which rows without a record precede a delivered row of their key, and which others precede an old tombstone.
WITH ranked AS (
    SELECT
        number, key, rank,
        number <@ %(only)s::int8multirange AS asked,
        NOT number <@ %(unfound)s::int8multirange AS found,
        tombstone AND occurred_at < now() - least(%(tombstones_ms)s::bigint, 1e13) * interval '1 ms'
            AND %(tombstones_ms)s::bigint IS NOT NULL AS old_tombstone
    FROM ({rows}) AS o
    WHERE replace(%(template)s::text, '{{aggregate_type}}', coalesce(kind, '')) = %(topic)s::text
        AND (
            indexed_number BETWEEN %(first)s::bigint AND %(last)s::bigint
            OR indexed_number BETWEEN %(later_first)s::bigint AND %(later_last)s::bigint
        )
),
judged AS (
    SELECT
        number, asked,
        coalesce(max(rank) FILTER (WHERE found) OVER keyed > rank, false) AS superseded,
        max(rank) FILTER (WHERE old_tombstone AND asked) OVER keyed >= rank AS deleted
    FROM ranked
    WINDOW keyed AS (PARTITION BY key)
)
SELECT array_agg(number) FILTER (WHERE superseded), array_agg(number) FILTER (WHERE deleted AND NOT superseded)
FROM judged
WHERE asked

-- name: reconcile_read_dead_letters
-- Read the positions of the dead letters.
SELECT array_agg(position) FROM {dead_letter}

-- name: reconcile_read_fingerprint
-- Read a digest of the row with the given number, or NULL if there is none. An id that is not a UUID can be reused, so other columns are then included.
SELECT min(encode(sha256(textsend(concat_ws(' ', id, CASE WHEN NOT %(only_id)s THEN details END))), 'hex'))
FROM ({rows}) AS o, concat_ws(' ', key, extract(epoch FROM occurred_at), encode(content, 'hex')) AS details
WHERE indexed_number = %(number)s::bigint

-- name: reconcile_read_groups
-- Read the numbers of a range of rows, by aggregate type and shard, at most 65,536 in each result row.
SELECT
    kind,
    {shard},
    coalesce(relayed_at < to_timestamp(%(as_of)s), false),
    array_agg(number),
    date_part('epoch', min(occurred_at))
FROM ({rows}) AS o
WHERE indexed_number BETWEEN %(first)s::bigint AND %(last)s::bigint
    AND (%(before)s::float8 IS NULL OR coalesce(relayed_at, occurred_at) < to_timestamp(%(before)s::float8))
    AND (%(only)s::int8multirange IS NULL OR number <@ %(only)s::int8multirange)
GROUP BY 1, 2, 3, number >> 16

-- name: reconcile_read_latest_others
-- Read, for each of the given keys, the highest rank of any row whose id is not in the given list.
SELECT kind, key, max(rank)
FROM ({rows}) AS o
WHERE key = ANY (%(keys)s::text[]) AND rank IS NOT NULL AND id NOT IN (SELECT unnest(%(ids)s::{id_type}[]))
GROUP BY kind, key

-- name: reconcile_has_slot
-- Find out whether this database has a logical slot, or may get an existing one from its primary.
SELECT EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database())
    OR pg_is_in_recovery() AND current_setting('wal_level') = 'logical'

-- name: reconcile_read_log_end
-- Read a WAL position, in bytes, after the commit of every row that is visible now.
SELECT (
    CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_insert_lsn() END - '0/0'
)::bigint

-- name: reconcile_read_newest_of_keys
-- Read the newest row of each aggregate that has a row with one of the given ids.
SELECT DISTINCT ON (kind, key) id, position, kind, key
FROM ({rows}) AS o
WHERE rank IS NOT NULL AND (kind, key) IN (SELECT kind, key FROM ({rows}) AS given WHERE id = ANY (%(ids)s::{id_type}[]))
ORDER BY kind, key, rank DESC

-- name: reconcile_read_next
-- Read the lowest row number above the given number.
SELECT min(indexed_number) FROM ({rows}) AS o WHERE indexed_number > %(after)s::bigint

-- name: reconcile_read_numbers
-- Read the numbers of the rows with these ids.
SELECT array_agg(number) FROM ({rows}) AS o WHERE id = ANY (%(ids)s::{id_type}[])

-- name: reconcile_read_keys_and_times
-- Read the numbers, keys and times of some rows, at most 65,536 in each result row.
SELECT array_agg(number), array_agg(CASE WHEN %(keyed)s THEN key END), array_agg(date_part('epoch', occurred_at))
FROM ({rows}) AS o
WHERE indexed_number BETWEEN %(first)s::bigint AND %(last)s::bigint AND number <@ %(only)s::int8multirange
GROUP BY number >> 16

-- name: reconcile_read_ranks
-- Read the ranks of the rows with these ids, each with the index of its id in the list.
SELECT r.place - 1, o.rank
FROM unnest(%(ids)s::{id_type}[]) WITH ORDINALITY AS r (id, place)
JOIN ({rows}) AS o ON o.id = r.id
WHERE o.rank IS NOT NULL

-- name: reconcile_read_repeated_id
-- Read whether the id of any of the given rows occurs more than once. An aggregate, unlike EXISTS, lets the planner use an index for those rows.
SELECT bool_or((SELECT count(*) FROM ({rows_by_id}) AS o WHERE o.id = given.id) > 1) FROM ({some}) AS given

-- name: reconcile_read_rows
-- Read the id, position, aggregate type and key of some rows, in the order in which they were written.
SELECT id, position, kind, key
FROM ({rows}) AS o
WHERE indexed_number BETWEEN %(first)s::bigint AND %(last)s::bigint AND number <@ %(only)s::int8multirange
ORDER BY position, occurred_at, number

-- name: reconcile_read_sequence
-- Read the last value of a sequence, independent of any snapshot. Needs SELECT on it.
SELECT coalesce(pg_sequence_last_value(%(sequence)s::regclass), 0)

-- name: reconcile_read_snapshot
-- Read the ids of the transactions that this snapshot does not see, in the format of xmin, and the tables' file numbers.
SELECT
    pg_snapshot_xmax(s)::xid::text,
    ARRAY(SELECT pg_snapshot_xip(s)::xid)::text,
    ARRAY(SELECT relfilenode FROM pg_class WHERE oid = ANY (%(leaves)s::bigint[]::oid[]))::text
FROM pg_current_snapshot() AS s

-- name: reconcile_read_state
-- Read the auxiliary tables with this role's privileges on them, and the sequence that numbers the rows. Catalogs only.
WITH tables AS (
    SELECT wanted.suffix, c.oid, c.relfilenode, has_schema_privilege(n.oid, 'USAGE') AS reachable
    FROM unnest(%(suffixes)s::text[], %(names)s::text[]) AS wanted (suffix, name)
    JOIN pg_namespace AS n ON n.nspname = %(schema)s::text
    JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = wanted.name::name AND c.relname = wanted.name
    -- The application may have a table with the history's name.
    WHERE wanted.suffix <> 'history' OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'relayed_at')
),
family AS (
    SELECT suffix, oid FROM tables WHERE suffix IN ('', 'history')
    UNION
    SELECT t.suffix, p.relid FROM tables AS t, pg_partition_tree(t.oid) AS p WHERE t.suffix IN ('', 'history')
),
leaves AS (
    SELECT f.suffix, f.oid FROM family AS f WHERE (SELECT relkind FROM pg_class WHERE oid = f.oid) <> 'p'
),
counted AS (
    -- With a cache or with steps, sessions take values in advance, and rows appear out of order.
    SELECT s.seqrelid, s.seqcache, a.attidentity = 'a' AS always, t.oid, t.relfilenode
    FROM tables AS t
    JOIN pg_attribute AS a ON a.attrelid = t.oid AND a.attname = %(position)s::text
    JOIN pg_depend AS d ON d.refclassid = 'pg_class'::regclass AND d.refobjid = t.oid AND d.refobjsubid = a.attnum
        AND d.classid = 'pg_class'::regclass
    JOIN pg_sequence AS s ON s.seqrelid = d.objid
    WHERE t.suffix = '' AND a.attnotnull AND (a.attidentity <> '' OR a.atthasdef)
        AND s.seqincrement = 1 AND s.seqmin > 0 AND NOT s.seqcycle
    LIMIT 1
),
numbered AS (SELECT * FROM counted WHERE seqcache = 1)
SELECT
    extract(epoch FROM statement_timestamp())::float8 AS at,
    extract(epoch FROM pg_postmaster_start_time())::text AS server,
    current_user::text AS role,
    current_database()::text AS database,
    pg_is_in_recovery() AS standby,
    (
        SELECT min(pid)
        FROM pg_locks
        WHERE locktype = 'advisory' AND granted AND objsubid = 1
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
            AND (classid::bigint << 32) | objid::bigint = hashtextextended(%(key)s, 0)
    ) AS changed_by,
    ARRAY(SELECT suffix FROM tables) AS present,
    ARRAY(
        SELECT suffix
        FROM tables
        WHERE reachable AND has_table_privilege(oid, 'SELECT')
            AND NOT (suffix IN ('', 'history') AND row_security_active(oid))
    ) AS readable,
    ARRAY(
        SELECT suffix
        FROM tables
        WHERE has_table_privilege(oid, 'INSERT') AND has_table_privilege(oid, 'UPDATE')
            AND current_setting('transaction_read_only') = 'off'
    ) AS writable,
    ARRAY(SELECT oid::bigint FROM leaves ORDER BY 1) AS leaves,
    NOT EXISTS (
        SELECT
        FROM leaves AS l
        WHERE NOT EXISTS (
            SELECT
            FROM pg_index AS i
            JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[0]
            WHERE i.indrelid = l.oid AND i.indisvalid AND i.indpred IS NULL AND a.attname = %(id)s::text
                AND a.atttypid = ANY ('{uuid,int2,int4,int8,text,varchar}'::regtype[])
        )
    ) AS ids_indexed,
    -- A dead letter that is retried keeps its position, so it does not count.
    (SELECT coalesce(sum(pg_stat_get_tuples_inserted(oid)), 0)::bigint FROM tables WHERE suffix = '')
        - (SELECT coalesce(sum(pg_stat_get_tuples_deleted(oid)), 0)::bigint FROM tables WHERE suffix = 'dead_letter')
        AS inserted,
    (SELECT seqrelid::regclass::text FROM numbered) AS sequence,
    (SELECT seqrelid::regclass::text FROM counted WHERE seqcache > 1) AS cached_sequence,
    coalesce((SELECT always FROM numbered), false) AS always,
    (
        SELECT coalesce(pg_sequence_last_value(seqrelid), 0)
        FROM numbered
        WHERE has_sequence_privilege(seqrelid, 'SELECT, USAGE') AND NOT pg_is_in_recovery()
    ) AS last,
    (
        SELECT ARRAY[oid, coalesce(nullif(relfilenode, 0), pg_relation_filenode(seqrelid)), pg_relation_filenode(seqrelid)]::bigint[]
        FROM numbered
    ) AS numbering

-- name: reconcile_resumed
-- Select the rows beyond a position, and the rows at the given positions, which lie within the given spans.
({position} > {after} OR (({spans}) AND {position}::bigint <@ {only}::int8multirange))

-- name: reconcile_rows
-- Present the outbox or its history under the names that the other statements of the reconciliation use.
-- Search by `indexed_number`: the cast of `number` keeps PostgreSQL from using an index on an integer column.
SELECT
    ({number})::bigint AS number, {number} AS indexed_number,
    {id} AS id, {aggregate_type}::text AS kind, {aggregate_id}::text AS key,
    {position}::bigint AS position, {occurred_at} AS occurred_at, {payload} IS NULL AS tombstone,
    ({rank})::numeric AS rank, {content} AS content, {relayed_at} AS relayed_at
FROM {table}
WHERE {condition}

-- name: reconcile_set_hash_join
-- Forbid nested loops in this transaction. The planner expects one row in a range that is newer than its statistics.
SELECT set_config('enable_nestloop', 'off', true)

-- name: reconcile_set_index_scans
-- Forbid sequential scans in a session that looks only for the newest or the oldest rows. The planner would read the whole table instead of
-- its BRIN index while it has no statistics, and whenever reused space brings the correlation of the positions close to zero.
SELECT set_config('enable_seqscan', 'off', false)

-- name: reconcile_set_session
-- Set up the reconciliation's session. Row-level security must make a query fail instead of hiding rows.
-- Commits do not wait for a standby, because an older checkpoint is still valid after a failover.
SELECT
    set_config('statement_timeout', %(milliseconds)s::text, false),
    set_config('idle_in_transaction_session_timeout', '0', false),
    set_config('max_parallel_workers_per_gather', '0', false),
    set_config('synchronous_commit', 'local', false),
    set_config('jit', 'off', false),
    set_config('row_security', 'off', false)

-- name: reconcile_span
-- Select the rows of a range of positions.
{position} BETWEEN {first} AND {last}

-- name: reconcile_unchanged
-- Select the rows that a snapshot has seen. VACUUM FULL moves rows to a new file without changing their xmin.
(
    age(xmin) NOT BETWEEN 0 AND age({following}::xid) AND NOT xmin = ANY ({open}::xid[])
    AND pg_relation_filenode(tableoid) = ANY ({files}::oid[])
)

-- name: write_off_add
-- Write off the given rows. The time is stored too, because an id can be reused.
INSERT INTO {write_off} (event_id, occurred_at, reason)
SELECT id::text, coalesce(occurred_at, '-infinity'), %(reason)s
FROM ({rows}) AS o
WHERE indexed_number BETWEEN %(first)s::bigint AND %(last)s::bigint AND number <@ %(only)s::int8multirange
ON CONFLICT DO NOTHING

-- name: write_off_create
-- Create the table of the events that an operator has given up. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {table} (
    event_id text COLLATE "C" NOT NULL,
    occurred_at timestamptz NOT NULL,
    reason text NOT NULL,
    written_off_by text NOT NULL DEFAULT session_user,
    written_off_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (event_id, occurred_at)
)

-- name: write_off_read
-- Read which of the given rows are written off, grouped by reason, at most 65,536 in each result row.
SELECT w.reason || ' (' || w.written_off_by || ')', array_agg(o.number)
FROM ({rows}) AS o
JOIN {write_off} AS w ON w.event_id = o.id::text COLLATE "C" AND w.occurred_at = coalesce(o.occurred_at, '-infinity')
WHERE o.indexed_number BETWEEN %(first)s::bigint AND %(last)s::bigint AND o.number <@ %(only)s::int8multirange
GROUP BY 1, o.number >> 16
