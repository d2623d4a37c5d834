-- Record a gap for a publication that is newer than its slot's position. Skipped if such a gap was already recorded for this publication.
INSERT INTO {gap} (slot, code, cause, ended_at, end_xid)
SELECT
    %(slot)s, 'publication_remade', %(cause)s, clock_timestamp(),
    CAST(CAST(pg_current_xact_id() AS text) AS bigint)
FROM pg_publication AS p
WHERE
    p.pubname = %(publication)s
    AND NOT EXISTS (
        SELECT FROM {gap} AS g
        WHERE
            g.slot = %(slot)s AND g.code IN ('publication_missing', 'publication_remade')
            AND coalesce(g.end_xid, 9223372036854775807)
            >= CAST(CAST(pg_current_xact_id() AS text) AS bigint) - age(p.xmin)
    )
