"""What the PostgreSQL and Kafka clients of pipeline and consumers share: settings, statements, errors."""
