-- Park an event. A parked event uses `ended_at` for the end of its last attempt.
INSERT INTO {job} (
    consumer, state, queue, priority, due_at, created_at, ended_at,
    event_id, event_type, topic, partition, "offset", key, payload, headers, attempts, error
) VALUES (
    %(consumer)s, CASE WHEN %(queue)s::bytea IS NULL THEN 'later' ELSE 'new' END, %(queue)s, 0,
    now() + make_interval(secs => %(delay)s), %(first_failed_at)s, now(), %(event_id)s, %(event_type)s,
    %(topic)s, %(partition)s, %(offset)s, %(key)s, %(payload)s, %(headers)s::text::jsonb,
    %(attempts)s, %(error)s
)
