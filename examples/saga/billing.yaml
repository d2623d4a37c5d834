pipeline: saga_billing

postgres:
  connector:                  # the relay needs only the database
    host: localhost
    database: saga_billing
    user: saga_billing_cdc
    password: ${env:OUTBOX_CDC_PASSWORD}

kafka:
  client:
    bootstrap.servers: ${OUTBOX_KAFKA_BOOTSTRAP}
  topic: saga_billing.event.{aggregate_type}
  defaults:
    config: {retention.ms: 1209600000}  # longer than the outbox keeps its rows
  aggregates:
    bill: {}
