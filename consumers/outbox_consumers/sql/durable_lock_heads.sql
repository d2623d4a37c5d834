-- Lock these queue heads, so that no worker can finish them during this transaction.
-- Returns the heads that were locked. Heads that another transaction has locked are skipped.
SELECT position, state = 'leased' AS leased
FROM {job}
WHERE position = ANY(%(positions)b::bigint[]) AND state IN ('ready', 'later', 'leased')
FOR UPDATE SKIP LOCKED
