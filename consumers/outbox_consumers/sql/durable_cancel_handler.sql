-- Cancel the statement that a worker's handler runs on a connection of an ORM.
SELECT pg_cancel_backend(pid) FROM pg_stat_activity
WHERE application_name = %(label)s AND usename = session_user AND datname = current_database()
