# yaml-language-server: $schema=outbox.schema.json
# An outbox that `outboxctl relay` publishes to RabbitMQ. ${NAME:-default} comes from the environment.
pipeline: <pipeline>

postgres:
  admin: ${OUTBOX_PG_ADMIN:-}  # libpq connection string; empty: PGHOST, PGUSER and so on
  database: <database>

outbox:
  table: public.outbox
  writers: []  # roles that get INSERT

relay:
  destination: rabbitmq
  url: ${OUTBOX_RABBITMQ_URL:-amqp://outbox@localhost:5672/}  # amqps:// for TLS
  password: ${env:OUTBOX_RABBITMQ_PASSWORD}  # or ${file:/path}
  exchange: outbox.event
  routing_key: "{aggregate_type}"  # an event for which no queue is bound becomes a dead letter
  declare: true
  queues: []  # queues that must be bound; rows wait while one of them does not exist
  management_url: ${OUTBOX_RABBITMQ_MANAGEMENT_URL:-}  # if set, outboxctl status shows the queues
