-- Gaps: recorded losses whose events cannot be identified.

-- name: gap_close
-- Close gaps, and record who closed them and why.
UPDATE {gap} SET closed_at = now(), closed_by = session_user || ': ' || %(by)s::text
WHERE id = ANY (%(ids)s::bigint[]) AND closed_at IS NULL

-- name: gap_close_earlier
-- Close the open gaps that have the same code prefix as a later gap, which includes them.
UPDATE {gap} SET closed_at = now(), closed_by = session_user || ': continued by a later gap'
WHERE slot = %(slot)s AND starts_with(code, %(prefix)s) AND code <> %(code)s AND closed_at IS NULL

-- name: gap_create
-- Create the table of gaps: detected losses whose events cannot be identified. Needs CREATE on the schema the first time.
CREATE TABLE IF NOT EXISTS {gap} (
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    slot text NOT NULL,
    code text NOT NULL,
    cause text NOT NULL,
    position bigint,
    noted_at timestamptz NOT NULL DEFAULT now(),
    closed_at timestamptz,
    closed_by text,
    -- An upgrade adds the following columns to an existing table.
    event_ids text[]
)

-- name: gap_find
-- Read whether the table of gaps is there, and what this session may do with it. Its oid changes when the table is recreated.
SELECT jsonb_build_object(
    'oid', CAST(CAST(c.oid AS text) AS bigint),
    'readable', has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE'),
    'writable', has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'INSERT')
        AND has_table_privilege(c.oid, 'UPDATE') AND has_schema_privilege(n.oid, 'USAGE'),
    'role', current_user
) AS gap_table
FROM pg_class AS c
JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE n.nspname = %(schema)s AND c.relname = %(gap)s

-- name: gap_move
-- Assign the open gaps of a slot to the slot that replaces it.
UPDATE {gap} SET slot = %(successor)s, position = NULL WHERE slot = %(slot)s AND closed_at IS NULL

-- name: gap_read_event_ids
-- Read the ids of the events that a gap stands for, or NULL if they are not all known.
SELECT event_ids FROM {gap} WHERE id = %(id)s::bigint

-- name: gap_read_open
-- Read a slot's open gaps, oldest first, and its most recent closed gaps of expired records. Times are epoch seconds.
SELECT coalesce(jsonb_agg(to_jsonb(o) ORDER BY o.id), '[]') AS gaps
FROM (
    (
        SELECT id, code, cause, extract(epoch FROM noted_at) AS seen_at, position, false AS closed
        FROM {gap}
        WHERE slot = %(slot)s AND closed_at IS NULL
        ORDER BY id
        LIMIT 100
    )
    UNION ALL
    (
        SELECT id, code, '', NULL, NULL, true
        FROM {gap}
        WHERE slot = %(slot)s AND closed_at IS NOT NULL AND starts_with(code, 'records_expired,')
        ORDER BY id DESC
        LIMIT 100
    )
) AS o

-- name: gap_read_transactions
-- Read the oldest transaction id that may still be open, and an id above those of all open transactions. Takes a transaction id.
SELECT
    CAST(CAST(pg_snapshot_xmin(pg_current_snapshot()) AS text) AS bigint) AS oldest,
    CAST(CAST(pg_current_xact_id() AS text) AS bigint) AS later

-- name: gap_record
-- Record a gap. If the slot has an open gap with the same code and offset, give that gap a new id instead. Concurrent sessions may store a harmless duplicate.
WITH renewed AS (
    UPDATE {gap} SET
        id = DEFAULT,
        event_ids = CASE WHEN event_ids IS NOT NULL AND %(event_ids)s::text[] IS NOT NULL
            THEN ARRAY(SELECT DISTINCT unnest(event_ids || %(event_ids)s::text[])) END
    WHERE slot = %(slot)s AND code = %(code)s AND closed_at IS NULL AND position IS NOT DISTINCT FROM %(position)s::bigint
    RETURNING id
), added AS (
    INSERT INTO {gap} (slot, code, cause, position, event_ids)
    SELECT %(slot)s, %(code)s, %(cause)s, %(position)s::bigint, %(event_ids)s::text[]
    WHERE NOT EXISTS (SELECT FROM renewed)
    ON CONFLICT DO NOTHING
    RETURNING id
)
SELECT id FROM renewed UNION ALL SELECT id FROM added
