-- Return those of these queues that are not empty. For BETWEEN, see durable_advance.sql.
SELECT wanted.queue
FROM unnest(%(queues)b::bytea[]) AS wanted(queue)
WHERE COALESCE(
    (SELECT position FROM {job}
     WHERE consumer = %(consumer)s AND queue = wanted.queue
       AND state IN ('ready', 'later', 'leased') AND queue IS NOT NULL),
    (SELECT position FROM {job}
     WHERE consumer = %(consumer)s AND queue BETWEEN wanted.queue AND wanted.queue AND state IN ('new', 'waiting')
     ORDER BY queue, position LIMIT 1)
) IS NOT NULL
