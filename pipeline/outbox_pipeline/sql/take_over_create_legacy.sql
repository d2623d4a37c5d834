-- Create the table that keeps the rows which the application's own poller has published. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {legacy} (LIKE {table})
