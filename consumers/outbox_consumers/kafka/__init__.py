"""A consumer's access to Kafka: its client's properties and log, its topics and its offsets."""
