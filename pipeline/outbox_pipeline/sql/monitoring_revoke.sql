-- Revoke what a monitoring role may do with a table, a sequence, a schema or a database. Needs its ownership.
REVOKE ALL ON {object} FROM {role}
