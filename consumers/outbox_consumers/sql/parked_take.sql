-- Count an attempt of the oldest parked event that is ready, and hide it from other processes for a moment.
-- `taken` counts the attempts that have begun since one last ended: more than one means that a process crashed.
-- An event waits if an older one of its key was redriven and is not sorted yet. For BETWEEN, see durable_advance.sql.
UPDATE {job}
SET state = 'later', due_at = now() + make_interval(secs => %(delay)s), taken = taken + 1
WHERE position = (
    SELECT position
    FROM {job} AS head
    WHERE consumer = %(consumer)s AND state = 'ready'
      AND position <= COALESCE((
          SELECT position FROM {job}
          WHERE consumer = %(consumer)s AND queue BETWEEN head.queue AND head.queue AND state IN ('new', 'waiting')
          ORDER BY queue, position LIMIT 1
      ), position)
    ORDER BY priority DESC, position
    LIMIT 1
    FOR UPDATE SKIP LOCKED
)
RETURNING position, taken, attempts, created_at, uuid_send(event_id) AS event_id, event_type, topic,
          partition, "offset", key, payload, headers
