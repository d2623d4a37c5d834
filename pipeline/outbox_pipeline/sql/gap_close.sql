-- Close gaps, and keep who did it and why.
UPDATE {gap} SET closed_at = now(), closed_by = session_user || ': ' || %(by)s::text
WHERE id = ANY (%(ids)s::bigint[]) AND closed_at IS NULL
