-- Set the comment on a publication. Needs ownership of it.
COMMENT ON PUBLICATION {publication} IS {comment}
