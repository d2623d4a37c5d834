-- Grant a role the rights to run consumers on the inbox and the tables that belong to it, except the journal.
GRANT SELECT, INSERT, UPDATE, DELETE
ON {inbox}, {dead_letter}, {job}, {member}, {attempt}, {group} TO {role}
