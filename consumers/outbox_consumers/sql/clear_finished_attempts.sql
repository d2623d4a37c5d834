-- Delete the attempt counts that a crash has left behind for events that were committed before it.
DELETE FROM {attempt} AS a USING {inbox} AS i
WHERE a.consumer = %(consumer)s AND (i.event_id, i.consumer) = (a.event_id, a.consumer)
