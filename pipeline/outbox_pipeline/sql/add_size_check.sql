-- Reject new rows with a value that is too large for a record. Takes an ACCESS EXCLUSIVE lock for a moment; existing rows are not read.
ALTER TABLE {table} ADD CONSTRAINT {check} CHECK (octet_length({column}::{type}) <= {limit}) NOT VALID
