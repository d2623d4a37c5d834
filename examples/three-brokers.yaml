# yaml-language-server: $schema=../connectors/outbox.schema.json
#
# The shop's pipeline on three brokers: it keeps delivering while any one of them is down.
# The comments say what differs from connectors/outbox.yaml, and why.

pipeline: shop

postgres:
  connector:
    host: ${OUTBOX_CDC_HOST:-postgres}
    port: ${OUTBOX_CDC_PORT:-5432}
    database: shop
    user: shop_cdc
    password: ${env:OUTBOX_CDC_PASSWORD}  # every worker needs it, because the task may run on any of them
    role_password: ${OUTBOX_CDC_PASSWORD:-}

outbox:
  writers: [shop_app]

kafka:
  client:
    # All three: a client that knows only one broker cannot start while that one is down.
    bootstrap.servers: ${OUTBOX_KAFKA_BOOTSTRAP:-kafka1:9092,kafka2:9092,kafka3:9092}
  defaults:
    partitions: 6
    # Also applies to the topics of heartbeats and of the relay, and to topics that their first event creates.
    replication_factor: 3
    config:
      # With 1, an event may be on a single disk when the slot moves past it. With 3, one failure stops all writes.
      min.insync.replicas: 2
      # A replica that lacks acknowledged events must not become the leader, whatever the brokers' default is.
      unclean.leader.election.enable: false
      retention.ms: 1209600000
  aggregates:
    order: {}

connect:
  # A load balancer or Service in front of all workers: each of them answers every request.
  url: ${OUTBOX_CONNECT_URL:-http://connect:8083}
