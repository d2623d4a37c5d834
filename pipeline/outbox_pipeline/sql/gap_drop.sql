-- Drop the gap table of an outbox that no longer exists.
DROP TABLE IF EXISTS {gap}
