-- Find an event that an idle slot holds and the outbox does not, without consuming it. Needs REPLICATION; decodes all WAL that the slot keeps.
-- An Insert message has the table's oid at byte 2 and its first column at byte 14 (PostgreSQL docs: Logical Replication Message Formats).
WITH inserted AS MATERIALIZED (
    SELECT encode(substring(m.data FROM 14 FOR 36), 'escape') AS id
    FROM pg_logical_slot_peek_binary_changes(
        %(slot)s, NULL, NULL, 'proto_version', '1', 'publication_names', %(publication)s
    ) AS m
    WHERE substring(m.data FOR 5) = 'I'::bytea || oidsend(%(table)s::regclass)
),
events AS MATERIALIZED (
    SELECT id::uuid FROM inserted WHERE id ~ '^[0-9a-f-]+$' AND id LIKE '________-____-____-____-____________'
)
SELECT e.id FROM events AS e WHERE NOT EXISTS (SELECT FROM {table} AS o WHERE o.id = e.id) LIMIT 1
