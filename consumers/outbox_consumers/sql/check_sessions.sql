-- Check the connection of an ORM. It gets the lock, which our own connection holds, only in another database.
SELECT pg_try_advisory_xact_lock(CAST(%(lock)s AS bigint)), CAST(current_database() AS text),
       current_setting('transaction_isolation')
