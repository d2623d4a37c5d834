-- Repair queues that have no head: set their first waiting job back to 'new', so that it is sorted again.
-- A queue loses its head only if rows are deleted by hand.
UPDATE {job} AS job
SET state = 'new'
WHERE position = ANY(ARRAY(
    SELECT min(position)
    FROM {job} AS behind
    WHERE behind.consumer = %(consumer)s AND behind.state = 'waiting'
      AND NOT EXISTS (
          SELECT FROM {job} AS head
          WHERE head.consumer = behind.consumer AND head.queue = behind.queue
            AND head.state IN ('ready', 'later', 'leased') AND head.queue IS NOT NULL
      )
    GROUP BY behind.queue
))
  AND job.state = 'waiting'
