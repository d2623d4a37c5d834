"""Generate a definition for an existing outbox and connector, without changing either."""
