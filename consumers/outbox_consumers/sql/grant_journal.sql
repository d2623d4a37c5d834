-- Let a role read the journal and add entries.
GRANT SELECT, INSERT ON {journal} TO {role}
