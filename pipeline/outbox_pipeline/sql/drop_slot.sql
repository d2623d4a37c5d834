-- Drop the slot and free the WAL that it kept; changes that the connector has not read yet are gone for good. Needs REPLICATION.
SELECT pg_drop_replication_slot({slot})
