-- Lease ready jobs for a registered worker, up to each active endpoint's number of free requests.
-- The endpoints are shuffled, so that the total limit favours none of them.
UPDATE {job}
SET state = 'leased', worker = %(worker)s, taken = taken + 1
WHERE position = ANY(ARRAY(
    SELECT ready.position
    FROM (
        SELECT name, COALESCE(known.free, %(otherwise)s) AS free
        FROM {endpoint}
        LEFT JOIN unnest(%(names)b::text[], %(free)b::integer[]) AS known(name, free) USING (name)
        WHERE state = 'active' AND (not_before IS NULL OR not_before <= %(now)s)
          AND EXISTS (SELECT FROM {worker} WHERE id = %(worker)s)
        ORDER BY random()
    ) AS endpoint
    CROSS JOIN LATERAL (
        SELECT position
        FROM {job}
        WHERE consumer = {consumer} AND state = 'ready' AND topic = endpoint.name
        ORDER BY due_at, position
        LIMIT endpoint.free
        FOR UPDATE SKIP LOCKED
    ) AS ready
    LIMIT %(limit)s
))
RETURNING position, taken, attempts, suspect, priority, uuid_send(event_id) AS event_id, event_type, topic,
          partition, "offset", key, payload, headers
