-- Read whether an index is valid; no row if it does not exist.
SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%(index)s)
