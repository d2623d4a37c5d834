-- Let a role write ticks. Needs ownership of the heartbeat table.
GRANT SELECT, INSERT, DELETE ON {table} TO {role}
