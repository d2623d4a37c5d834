"""PostgreSQL and Kafka client helpers shared by the pipeline and consumer packages."""
