pipeline: saga_orders

postgres:
  connector:                  # the relay needs only the database
    host: localhost
    database: saga_orders
    user: saga_orders_cdc
    password: ${env:OUTBOX_CDC_PASSWORD}

kafka:
  client:
    bootstrap.servers: ${OUTBOX_KAFKA_BOOTSTRAP}
  topic: saga_orders.event.{aggregate_type}
  defaults:
    config: {retention.ms: 1209600000}  # longer than the outbox keeps its rows
  aggregates:
    order: {}
    order_state: {config: {retention.ms: -1}}  # kept forever, so that the read model can be rebuilt
