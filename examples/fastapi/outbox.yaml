# The pipeline of this service. `outboxctl init` writes such a file, with every key explained.
pipeline: bookshop

postgres:
  connector:                  # how Kafka Connect logs in; the relay needs only the database
    host: ${OUTBOX_CDC_HOST:-localhost}
    port: ${OUTBOX_CDC_PORT:-5432}
    database: bookshop
    user: bookshop_cdc
    password: ${env:OUTBOX_CDC_PASSWORD}
    role_password: ${OUTBOX_CDC_PASSWORD:-}

kafka:
  client:
    bootstrap.servers: ${OUTBOX_KAFKA_BOOTSTRAP:-localhost:9092}
  topic: bookshop.event.{aggregate_type}
  defaults: {partitions: 6}
  aggregates:
    order: {}

connect:
  url: ${OUTBOX_CONNECT_URL:-http://localhost:8083}
