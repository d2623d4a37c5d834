-- Make the first waiting job the head of each of these queues.
-- Run this after the statement that ended the previous head, so that it sees jobs added in the meantime.
-- With = for BETWEEN, the planner may walk the primary key through the whole table when one queue is very long.
UPDATE {job}
SET state = CASE WHEN due_at > now() THEN 'later' ELSE 'ready' END
WHERE position = ANY(ARRAY(
    SELECT (
        SELECT behind.position
        FROM {job} AS behind
        WHERE behind.consumer = %(consumer)s AND behind.queue BETWEEN ended.queue AND ended.queue
          AND behind.state IN ('new', 'waiting')
        ORDER BY behind.queue, behind.position
        LIMIT 1
    )
    FROM unnest(%(queues)b::bytea[]) AS ended(queue)
))
