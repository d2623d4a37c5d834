-- Index the ready jobs by endpoint, so that one endpoint's backlog does not slow down the others.
CREATE INDEX IF NOT EXISTS {index} ON {job} (topic, due_at, position)
WHERE state = 'ready' AND consumer = {consumer}
