"""The implementations of `outbox_pipeline.servers.destination`, which finds each by its name."""
