-- Find the dead jobs of an endpoint; with ids, its dead and delivered jobs of these events.
SELECT position, event_id
FROM {job}
WHERE consumer = {consumer} AND topic = %(name)s AND state IN ('done', 'dead')
  AND (event_id = ANY(%(ids)s::uuid[]) OR (cardinality(%(ids)s::uuid[]) = 0 AND state = 'dead'))
