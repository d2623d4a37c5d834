-- Leave all rows to the roles that have rights on the table and no restrictive policy.
CREATE POLICY {policy} ON {table} USING (true)
