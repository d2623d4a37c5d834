-- Take away the rights to change the journal, which earlier versions granted.
REVOKE UPDATE, DELETE ON {journal} FROM {role}
