-- Read the highest end_xid of a slot's open gaps. Transactions with a higher id began writing after all of these gaps.
SELECT coalesce(max(end_xid), 0) AS last_end FROM {gap} WHERE slot = %(slot)s AND closed_at IS NULL
