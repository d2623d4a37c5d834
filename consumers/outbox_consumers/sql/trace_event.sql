-- Read what became of an event at each consumer that has claimed it: its dead letter, its job, or neither.
SELECT
    i.consumer,
    CASE
        WHEN d.event_id IS NOT NULL OR j.state = 'dead' THEN 'dead letter'
        WHEN j.consumer <> i.consumer THEN 'parked'
        WHEN j.state <> 'done' THEN 'queued'
        ELSE 'applied'
    END AS state,
    coalesce(d.last_failed_at, j.ended_at, j.created_at, i.received_at) AS at,
    coalesce(d.attempts, j.attempts, 0) AS attempts,
    coalesce(d.error, j.error, '') AS error
FROM {inbox} AS i
LEFT JOIN {dead_letter} AS d ON d.consumer = i.consumer AND d.event_id = i.event_id
LEFT JOIN {job} AS j ON j.event_id = i.event_id AND j.consumer IN (i.consumer, i.consumer || %(suffix)s)
WHERE i.event_id = ANY (%(ids)s::uuid[]) AND (%(consumer)s::text IS NULL OR i.consumer = %(consumer)s)
ORDER BY i.consumer
