-- Allow a role to run workers.
GRANT SELECT, INSERT, UPDATE, DELETE ON {worker} TO {role}
