# yaml-language-server: $schema=outbox.schema.json
#
# One pipeline: from the outbox of the shop's database to Kafka, through Debezium.
#
# The demo, Docker Compose and the tests use this file; your own file looks the same. Keys that have a default
# may be omitted: docs/reference/definition.md lists every key with its default.
#
# ${NAME} and ${NAME:-default} come from the environment of the process that reads this file. References like
# ${env:NAME} or ${file:/path:key} are left as they are: Kafka Connect resolves them on its worker, so that the
# secret never becomes part of the connector's stored configuration. $${ is a literal ${.

pipeline: shop                # slot, publication, connector and topic prefix are named after it unless they are set

postgres:
  # A libpq connection string of a role that may create roles, tables, publications and slots.
  # If empty, libpq uses PGHOST, PGUSER, PGPASSFILE and so on.
  admin: ${OUTBOX_PG_ADMIN:-}

  connector:                  # how Kafka Connect reaches the same database
    host: ${OUTBOX_CDC_HOST:-postgres}
    port: ${OUTBOX_CDC_PORT:-5432}
    database: shop
    user: shop_cdc            # created with LOGIN and REPLICATION, which can read all data of the server
    password: ${env:OUTBOX_CDC_PASSWORD}            # read by the Connect worker, each time it starts a task
    role_password: ${OUTBOX_CDC_PASSWORD:-}         # apply sets this password; if empty, it is unchanged
    sslmode: ${OUTBOX_CDC_SSLMODE:-prefer}          # in production, use verify-full, with ssl.sslrootcert

  slot: shop_outbox           # a failover slot on PostgreSQL 17 and later, unless `failover: false`
  publication: shop_outbox
  restrict_messages: true     # no other role may write a logical message, which could stop the connector

outbox:
  table: public.outbox
  writers: [shop_app]         # roles that get INSERT
  payload: jsonb              # or bytea, for Avro, Protobuf and other binary payloads
  partition: none             # or daily: old rows are then removed with DROP TABLE, not DELETE
  rows: kept                  # or deleted, if your application deletes rows: a loss can then go unnoticed
  retention: 7 days           # longer than the longest outage you want to recover from

kafka:
  client:                     # any property of librdkafka, passed to Python clients unchanged
    bootstrap.servers: ${OUTBOX_KAFKA_BOOTSTRAP:-kafka:9092}
  topic: outbox.event.{aggregate_type}
  defaults:
    partitions: 6
    replication_factor: auto  # one replica on each broker, up to three
    config: {retention.ms: 1209600000}  # must exceed outbox.retention, or old rows cannot be pruned
  aggregates:                 # topics that apply creates; others are created by their first event
    order: {}
    payment: {partitions: 3}

connect:
  url: ${OUTBOX_CONNECT_URL:-http://connect:8083}
  exactly_once: ${OUTBOX_EXACTLY_ONCE:-false}   # prevents duplicates in topics; the workers must enable it too

watch:
  heartbeat_interval: 10s     # how often `outboxctl watch` sends heartbeats; with `off`, the connector sends them
  roles: [shop_watch]         # gets the privileges for `watch` and `status`; cannot change events
  role_password: ${OUTBOX_WATCH_PASSWORD:-}
  warn: {seconds_left: 4h}    # time left until the slot is invalidated or the disk is full
  critical: {seconds_left: 1h}
  groups: [billing]           # consumer groups to watch
  disk: {size: unknown}  # such as 200GB; used to forecast when the server's disk will be full
