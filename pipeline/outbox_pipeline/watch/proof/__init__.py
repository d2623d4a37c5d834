"""Verify delivery by looking up the ids of recent outbox rows in Kafka."""
