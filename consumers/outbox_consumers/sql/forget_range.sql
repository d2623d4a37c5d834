-- Delete the claims of the UUIDv7 ids of a time range, so that the consumer handles their events again.
-- Other ids contain no time, although they may sort into the range. The version is the upper half of byte 6 (RFC 9562).
DELETE FROM {inbox}
WHERE consumer = %(consumer)s AND event_id >= %(first)s AND event_id < %(behind)s
  AND get_byte(uuid_send(event_id), 6) >> 4 = 7
