-- Forget who publishes the outbox, so that the relay asks again which rows are published.
DELETE FROM {publisher}
