-- Store the phase of a shard as the comment on its publication. Needs ownership of it.
COMMENT ON PUBLICATION {publication} IS {comment}
