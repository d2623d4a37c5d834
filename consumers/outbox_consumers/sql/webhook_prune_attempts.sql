-- Delete expired rows of the delivery log. Only the oldest `limit` rows are examined.
DELETE FROM {attempt}
WHERE position = ANY(ARRAY(
    SELECT position
    FROM {attempt}
    WHERE position = ANY(ARRAY(SELECT position FROM {attempt} ORDER BY position LIMIT %(limit)s))
      AND at < now() - make_interval(secs => %(keep)s)
    FOR UPDATE SKIP LOCKED
))
