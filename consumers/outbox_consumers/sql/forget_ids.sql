-- Delete the claims of these ids, or else of the UUIDv7 ids of a time range, so that the consumer handles their events again.
-- Other ids contain no time, although they may sort into the range. The version is the upper half of byte 6 (RFC 9562).
-- An event that still waits in a table keeps its claim: it would be handled from there and again from Kafka.
DELETE FROM {inbox} AS claim
WHERE consumer = %(consumer)s AND event_id >= %(first)s AND event_id < %(behind)s
  AND CASE WHEN %(ids)s::uuid[] IS NULL THEN get_byte(uuid_send(event_id), 6) >> 4 = 7 ELSE event_id = ANY(%(ids)s) END
  AND NOT EXISTS (SELECT FROM {dead_letter} WHERE consumer = %(consumer)s AND event_id = claim.event_id)
  AND NOT EXISTS (
      SELECT FROM {job} WHERE consumer IN (%(consumer)s, %(parked)s) AND event_id = claim.event_id AND state <> 'done'
  )
