-- Count the rows in a range of pages that are older than a time, and those of them that may be deleted.
SELECT count(*) AS old, count(*) FILTER (WHERE {deletable}) AS deletable
FROM {table}
WHERE ctid >= %(from_row)s::tid AND ctid < %(to_row)s::tid AND {moment} < %(before)s
