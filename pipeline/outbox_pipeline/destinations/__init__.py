"""The implementations of `outbox_pipeline.destination`, which finds each by its name."""
