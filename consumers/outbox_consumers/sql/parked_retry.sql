-- Make parked events due now, and have the waiting ones sorted again. Skips events that are being handled.
UPDATE {job}
SET due_at = now(), state = CASE state WHEN 'waiting' THEN 'new' ELSE state END
WHERE position = ANY(ARRAY(
    SELECT position FROM {job} WHERE position = ANY(%(positions)b::bigint[]) FOR UPDATE SKIP LOCKED
))
