-- Find out whether any key of this consumer has parked events. The subqueries are sorted so that they use indexes.
SELECT COALESCE(
    (SELECT queue FROM {job}
     WHERE consumer = %(consumer)s AND state IN ('ready', 'later', 'leased') AND queue IS NOT NULL
     ORDER BY queue LIMIT 1),
    (SELECT queue FROM {job} WHERE consumer = %(consumer)s AND state IN ('new', 'waiting') ORDER BY queue LIMIT 1)
) IS NOT NULL
