-- Drop a role. Fails while the role owns objects or has privileges in any database.
DROP ROLE {role}
