-- Park dead letters again. Their positions are below those of all other parked events, and in the order of the letters.
WITH taken AS (
    DELETE FROM {dead_letter} WHERE position = ANY(%(positions)s) RETURNING *
)
INSERT INTO {job} (
    position, consumer, state, queue, priority, due_at, created_at, ended_at,
    event_id, event_type, topic, partition, "offset", key, payload, headers, error
) OVERRIDING SYSTEM VALUE
SELECT position - %(shift)s, consumer || %(suffix)s, CASE WHEN queue IS NULL THEN 'later' ELSE 'new' END,
       CASE WHEN length(queue) > 256 THEN sha256(queue) ELSE queue END, 0,
       now() + make_interval(secs => (row_number() OVER (ORDER BY position) - 1) * %(interval)s),
       first_failed_at, last_failed_at, event_id, event_type, topic, partition, "offset", key, payload, headers, error
FROM taken
CROSS JOIN LATERAL (SELECT convert_to(topic, 'UTF8') || '\x00'::bytea || NULLIF(key, '') AS queue) AS named
