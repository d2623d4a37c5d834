-- Have the waiting events of these queues sorted again, because the queues may have lost their heads.
UPDATE {job}
SET state = 'new'
WHERE state = 'waiting' AND (consumer, queue) IN (SELECT * FROM unnest(%(consumers)b::text[], %(queues)b::bytea[]))
