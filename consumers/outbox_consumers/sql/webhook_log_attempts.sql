-- Append attempts to the delivery log.
INSERT INTO {attempt} (endpoint, event_id, event_type, attempt, outcome, status, seconds, detail)
SELECT endpoint, event_id, event_type, attempt, outcome, status, seconds, detail
FROM json_populate_recordset(NULL::{attempt}, %(attempts)s::json)
