-- Reject new rows whose aggregate type has a dot and is not listed, or is a listed type with '_' for its dots. Takes an ACCESS EXCLUSIVE lock for a moment; existing rows are not read.
ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {check}, ADD CONSTRAINT {check} CHECK (
    aggregate_type = ANY ({dotted}::text[])
    OR (strpos(aggregate_type, '.') = 0 AND aggregate_type <> ALL ({underscored}::text[]))
) NOT VALID
