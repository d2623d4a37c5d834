-- Index the delivery log by endpoint.
CREATE INDEX IF NOT EXISTS {index} ON {attempt} (endpoint, position)
