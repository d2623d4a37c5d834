-- Create this session's table of the ids that a comparison has found on Kafka.
CREATE TEMPORARY TABLE outboxctl_found (outboxctl_id {id_type} PRIMARY KEY)
