-- Reject new rows whose aggregate type cannot name a topic. Takes an ACCESS EXCLUSIVE lock for a moment; existing rows are not read.
ALTER TABLE {table} ADD CONSTRAINT {check} CHECK (
    {column} IS NOT NULL AND {column}::text ~ {aggregate_type_pattern} AND length({column}::text) <= {limit}
    AND {column}::text NOT IN ('.', '..')
) NOT VALID
