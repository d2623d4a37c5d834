-- Read whether some workers of an outbox publish to RabbitMQ and others to Kafka.
SELECT count(DISTINCT rabbitmq) > 1 AS mixed
FROM (
    SELECT bool_or(classid = hashtext(%(lock)s || ' rabbitmq')::oid) AS rabbitmq
    FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 2 AND objid = 0 AND granted
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    GROUP BY pid
    HAVING bool_or(classid = hashtext(%(lock)s)::oid)
) AS workers
