-- Find an endpoint's dead jobs. If event ids are given, find those events' dead or delivered jobs instead.
SELECT position, event_id
FROM {job}
WHERE consumer = {consumer} AND topic = %(name)s AND state IN ('done', 'dead')
  AND (event_id = ANY(%(ids)s::uuid[]) OR (cardinality(%(ids)s::uuid[]) = 0 AND state = 'dead'))
