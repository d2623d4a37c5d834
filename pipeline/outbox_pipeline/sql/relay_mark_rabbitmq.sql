-- Mark this session as a worker that publishes to RabbitMQ, with a shared advisory lock.
SELECT pg_advisory_lock_shared(hashtext(%(lock)s || ' rabbitmq'), 0) AS marked
