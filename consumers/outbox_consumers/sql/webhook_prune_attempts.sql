-- Delete those of the first rows of the delivery log that were kept long enough. Reads no other rows.
DELETE FROM {attempt}
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {attempt}
    WHERE position = ANY(ARRAY(SELECT position FROM {attempt} ORDER BY position LIMIT %(limit)s))
      AND at < now() - make_interval(secs => %(keep)s)
    FOR UPDATE SKIP LOCKED
))
