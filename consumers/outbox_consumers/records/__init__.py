"""Support for third-party outbox formats: locating and decoding a record's id, type, key and payload."""
