-- Read the stored publisher of the outbox, and the reason.
SELECT road, why FROM {publisher}
