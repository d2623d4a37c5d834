-- Drop this session's table of found ids.
DROP TABLE pg_temp.outboxctl_found
