-- Close the gaps of a slot that ended before the audit began. A gap stays open if one of its transactions may still have been running then.
UPDATE {gap}
SET closed_at = to_timestamp(%(at)s::float8), closed_by = %(by)s
WHERE
    slot = %(slot)s AND closed_at IS NULL AND ended_at <= to_timestamp(%(at)s::float8)
    AND (end_xid <= %(oldest)s OR end_xid > %(next)s)
    AND (
        %(since)s::timestamptz IS NULL
        OR (
            began_after >= %(since)s::timestamptz
            AND code IN ('publication_missing', 'table_not_published', 'publication_remade')
        )
    )
RETURNING id
