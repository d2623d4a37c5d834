-- Turn on row-level security for a table. It does not apply to the owner.
ALTER TABLE {table} ENABLE ROW LEVEL SECURITY
