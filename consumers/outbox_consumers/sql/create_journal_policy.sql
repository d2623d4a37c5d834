-- Let a role add only 'forgotten' entries to the journal, and only in its own name.
-- A 'dropped' entry says that old ids are gone, so a forged one would make every consumer's events stale.
CREATE POLICY {policy} ON {table} AS RESTRICTIVE TO {role}
USING (action = 'dropped' OR by = session_user)
WITH CHECK (action = 'forgotten' AND by = session_user AND at = now())
