-- Requeue dead or delivered jobs, and reset their attempt counts. Their waiting time starts again now.
UPDATE {job}
SET state = CASE WHEN queue IS NULL THEN 'ready' ELSE 'new' END,
    attempts = 0, suspect = false, created_at = now(), due_at = now(), ended_at = NULL
WHERE position = ANY(%(positions)b::bigint[]) AND ended_at IS NOT NULL
