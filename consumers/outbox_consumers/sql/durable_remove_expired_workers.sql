-- Remove workers whose lease has expired and terminate their sessions, so that a frozen worker holds no locks. Terminates sessions of this role only.
WITH dead AS (
    DELETE FROM {worker}
    WHERE id = ANY(ARRAY(
        SELECT id
        FROM {worker}
        WHERE consumer = %(consumer)s AND alive_until < now()
        FOR UPDATE SKIP LOCKED
    ))
    RETURNING id, name, backend, backend_start
)
SELECT dead.name, bool_or(pg_terminate_backend(session.pid)) AS ended
FROM dead
LEFT JOIN pg_stat_activity AS session
    ON (session.pid = dead.backend AND session.backend_start = dead.backend_start
        OR session.application_name = 'outbox worker ' || dead.id || '/' || dead.backend)
   AND session.usename = current_user
GROUP BY dead.id, dead.name
