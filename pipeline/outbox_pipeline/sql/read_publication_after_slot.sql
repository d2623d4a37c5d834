-- Read whether a publication was created or changed after the slot's catalog_xmin. False if the slot may have inherited that value from another slot.
-- A new slot inherits the horizon of existing slots, so apply and reshard record in a comment that the publication came first.
SELECT
    age(p.xmin) < age(s.catalog_xmin) AND NOT EXISTS (
        SELECT FROM pg_replication_slots AS o
        WHERE o.slot_name <> s.slot_name AND age(o.catalog_xmin) >= age(s.catalog_xmin)
    ) AND NOT EXISTS (
        SELECT FROM pg_description AS d
        WHERE
            d.classoid = p.tableoid AND d.objoid = p.oid AND (
                d.description = %(comment)s || CAST(p.xmin AS text)
                OR (starts_with(d.description, 'outboxctl reshard:') AND age(d.xmin) <= age(p.xmin))
            )
    ) AS late
FROM pg_publication AS p, pg_replication_slots AS s
WHERE p.pubname = %(publication)s AND s.slot_name = %(slot)s
