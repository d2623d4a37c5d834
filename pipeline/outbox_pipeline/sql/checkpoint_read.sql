-- Read the checkpoint's version, and its state unless the caller has that version already.
SELECT version, CASE WHEN version IS DISTINCT FROM %(version)s::uuid THEN state END FROM {table}
