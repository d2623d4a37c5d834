-- Read the commit position and row count of each transaction that an idle slot still holds, without consuming them. Needs REPLICATION; decodes all WAL that the slot keeps.
-- Rows of a heartbeat table do not count; an INSERT names its table's oid in bytes 2 to 5.
WITH heartbeat AS (
    SELECT substring(int8send(h.oid::bigint) FROM 5) AS relation
    FROM pg_class AS o
    JOIN pg_class AS h ON h.relnamespace = o.relnamespace AND h.relname = o.relname || '_heartbeat'
),
message AS (
    SELECT
        p.lsn,
        p.xid,
        chr(get_byte(p.data, 0)) AS kind,
        get_byte(p.data, 0) = ascii('I')
            AND substring(p.data FROM 2 FOR 4) NOT IN (SELECT relation FROM heartbeat) AS is_event,
        CASE WHEN get_byte(p.data, 0) = ascii('B') THEN substring(p.data FROM 2 FOR 8) END AS commit_at
    FROM pg_logical_slot_peek_binary_changes(
        %(slot)s, NULL, NULL, 'proto_version', '1', 'publication_names', %(publication)s
    ) AS p
)
SELECT
    max(('x' || encode(m.commit_at, 'hex'))::bit(64)::bigint) AS commit_at,
    count(*) FILTER (WHERE m.is_event) AS rows,
    count(*) FILTER (WHERE m.is_event AND m.lsn <= %(position)s::text::pg_lsn) AS rows_up_to_position,
    count(*) FILTER (
        WHERE m.is_event AND m.xid::text = %(stored_xid)s AND m.lsn <= %(stored)s::text::pg_lsn
    ) AS rows_delivered,
    bool_or(m.kind = 'I' AND m.lsn = %(position)s::text::pg_lsn)
        AND NOT bool_or(m.kind = 'B' AND m.lsn = %(position)s::text::pg_lsn) AS meets_position
FROM message AS m
GROUP BY m.xid::text
ORDER BY commit_at
