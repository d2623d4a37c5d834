-- Restrict a role to the rows of its consumers, for reading and writing.
CREATE POLICY {policy} ON {table} AS RESTRICTIVE TO {role} USING (consumer IN ({consumers}))
