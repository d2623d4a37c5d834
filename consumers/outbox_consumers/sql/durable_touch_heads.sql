-- Write a new row version of each of these heads that has no waiting job behind it yet.
-- A handler with an older snapshot then fails to finish the head, instead of missing the next job.
UPDATE {job} AS head
SET taken = taken
WHERE position = ANY(%(positions)b::bigint[]) AND 'new' = (
    SELECT behind.state
    FROM {job} AS behind
    WHERE behind.consumer = head.consumer AND behind.queue BETWEEN head.queue AND head.queue
      AND behind.state IN ('new', 'waiting')
    ORDER BY behind.queue, behind.position
    LIMIT 1
)
