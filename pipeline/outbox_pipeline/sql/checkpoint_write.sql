-- Store the checkpoint. Returns no row if another process has stored one since the expected version.
INSERT INTO {table} AS stored (version, state) VALUES (%(version)s, %(state)s)
ON CONFLICT (only_row) DO UPDATE SET version = excluded.version, state = excluded.state
WHERE stored.version = %(expected)s::uuid
RETURNING version
