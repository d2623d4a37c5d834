-- Make the leased jobs of removed workers ready again.
-- A job may be what kills its workers, so from the second death in a row, each one counts as an attempt.
UPDATE {job} AS job
SET state = 'ready', worker = NULL, attempts = attempts + suspect::integer, suspect = true,
    error = 'its worker died'
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {job} AS leased
    WHERE consumer = %(consumer)s AND state = 'leased'
      AND NOT EXISTS (SELECT FROM {worker} WHERE id = leased.worker)
    FOR UPDATE OF leased SKIP LOCKED
))
