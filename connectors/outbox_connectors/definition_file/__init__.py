"""The keys of `outbox.yaml`, their types, and how they are read into a `Definition`."""
