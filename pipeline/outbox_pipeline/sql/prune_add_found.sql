-- Add ids to this session's table of found ids.
INSERT INTO pg_temp.outboxctl_found SELECT unnest(%(ids)s::{id_type}[]) ON CONFLICT DO NOTHING
