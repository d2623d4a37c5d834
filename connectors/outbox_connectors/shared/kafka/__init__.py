"""Access to Kafka for both sides: errors of clients, offsets and headers."""
