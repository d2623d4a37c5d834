-- Drop the function that notified the relay of an outbox that no longer exists. Needs ownership of it.
DROP FUNCTION IF EXISTS {notify}()
