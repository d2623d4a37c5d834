-- Create the view of each endpoint's state and backlog, which outboxctl status reads too. Each condition on the state matches an index, so delivered jobs are not read.
CREATE OR REPLACE VIEW {status} AS
SELECT e.name, e.url, e.events, e.secret, e.state, e.failures, e.last_error,
       COALESCE(j.waiting, 0) AS waiting, COALESCE(j.dead, 0) AS dead,
       COALESCE(extract(epoch FROM now() - j.oldest), 0)::float8 AS oldest_waiting_seconds
FROM {endpoint} AS e
LEFT JOIN (
    SELECT topic,
           count(*) FILTER (WHERE state <> 'dead') AS waiting,
           count(*) FILTER (WHERE state = 'dead') AS dead,
           min(created_at) FILTER (WHERE state <> 'dead') AS oldest
    FROM {job}
    WHERE consumer = {consumer}
      AND (state IN ('new', 'waiting') OR state = 'ready' OR state = 'later' OR state = 'leased' OR state = 'dead')
    GROUP BY topic
) AS j ON j.topic = e.name
