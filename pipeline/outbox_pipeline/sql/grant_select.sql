-- Let the role read a table. Needs ownership of the table.
GRANT SELECT ON {table} TO {role}
