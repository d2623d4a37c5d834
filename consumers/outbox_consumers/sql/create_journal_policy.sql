-- Restrict a role to journal entries in its own name, and to those that do not move the inbox's window.
-- An entry 'dropped' would make the events of every consumer stale.
CREATE POLICY {policy} ON {table} AS RESTRICTIVE TO {role}
USING (action = 'dropped' OR by = session_user)
WITH CHECK (action = 'forgotten' AND by = session_user AND at = now())
