-- Read the id of the transaction that last changed a publication. Returns no row if another role owns it or somebody else has set its comment.
SELECT CAST(p.xmin AS text) AS version
FROM pg_publication AS p
WHERE
    p.pubname = %(publication)s AND pg_has_role(p.pubowner, 'USAGE')
    AND starts_with(obj_description(p.oid, 'pg_publication'), %(comment)s) IS NOT FALSE
