-- Read up to a limit the rows of a partition that have not expired, in the form that restore_claims.sql takes.
SELECT count(*) AS count,
       array_agg(event_id)::text AS ids, array_agg(consumer)::text AS consumers, json_agg(received_at)::text AS times
FROM (SELECT * FROM {partition} WHERE consumer <> ALL(%(consumers)s) OR received_at >= %(before)s LIMIT %(limit)s) AS kept
