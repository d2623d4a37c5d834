"""Write outbox events, and set up, monitor and repair the pipeline that delivers them to Kafka."""
