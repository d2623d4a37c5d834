-- Count the claims of dead letters and unfinished jobs as received now: their effect is still to come.
UPDATE {inbox} SET received_at = now()
WHERE consumer = %(consumer)s AND received_at < now() - interval '12 hours' AND event_id IN (
    SELECT event_id FROM {dead_letter} WHERE consumer = %(consumer)s
    UNION ALL
    SELECT event_id FROM {job} WHERE state <> 'done'
)
