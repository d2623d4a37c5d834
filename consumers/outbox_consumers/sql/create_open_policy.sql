-- Allow access to all rows, so that only roles with a restrictive policy are limited.
CREATE POLICY {policy} ON {table} USING (true)
