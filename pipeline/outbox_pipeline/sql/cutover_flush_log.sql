-- Flush the write-ahead log. A commit does that only after a change; this one, an empty large object created and removed, reaches no slot's reader and needs no right.
SELECT set_config('synchronous_commit', 'local', true), lo_unlink(lo_create(0))
