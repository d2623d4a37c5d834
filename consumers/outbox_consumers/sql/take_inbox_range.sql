-- Delete the rows of a range of ids from a partition, and return them in the form that restore_claims.sql takes.
WITH taken AS (DELETE FROM {partition} WHERE event_id >= %(first)s AND event_id < %(behind)s RETURNING *)
SELECT array_agg(event_id)::text AS ids, array_agg(consumer)::text AS consumers, json_agg(received_at)::text AS times
FROM taken
