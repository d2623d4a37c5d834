-- Index the ready jobs of each endpoint, so that the backlog of one does not slow down taking those of another.
CREATE INDEX IF NOT EXISTS {index} ON {job} (topic, due_at, position)
WHERE state = 'ready' AND consumer = {consumer}
