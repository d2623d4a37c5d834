"""Where a consumer group continues in each partition, and the rows that store this."""
