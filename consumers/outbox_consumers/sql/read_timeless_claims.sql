-- Read the recent rows of a partition whose ids are not UUIDv7, in the form that restore_claims.sql takes.
SELECT array_agg(event_id)::text AS ids, array_agg(consumer)::text AS consumers, json_agg(received_at)::text AS times
FROM {partition}
WHERE get_byte(uuid_send(event_id), 6) >> 4 <> 7 AND received_at >= %(before)s
