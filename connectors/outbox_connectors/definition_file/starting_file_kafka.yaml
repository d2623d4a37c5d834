# yaml-language-server: $schema=outbox.schema.json
# One pipeline: from the outbox of database <database> to Kafka. Next: outboxctl plan, then outboxctl apply.
#
# ${NAME} and ${NAME:-default} come from the environment of the process that reads this file. References like
# ${env:NAME} or ${file:/path:key} are left as they are: Kafka Connect resolves them on its worker, so that the
# secret never becomes part of the connector's stored configuration.

pipeline: <pipeline>          # slot, publication, connector and topic prefix are named after it

postgres:
  # A libpq connection string of a role that may create roles, tables, publications and slots.
  # If empty, libpq uses PGHOST, PGUSER, PGPASSFILE and so on.
  admin: ${OUTBOX_PG_ADMIN:-<admin>}

  connector:                  # how Kafka Connect reaches the same database, seen from its worker
    host: ${OUTBOX_CDC_HOST:-<connector_host>}
    port: ${OUTBOX_CDC_PORT:-5432}
    database: <database>
    user: <pipeline>_cdc      # created with LOGIN and REPLICATION, which can read all data of the server
    password: ${env:OUTBOX_CDC_PASSWORD}            # read by the Connect worker, each time it starts a task
    role_password: ${OUTBOX_CDC_PASSWORD:-}         # apply sets this password; if empty, it is unchanged
    sslmode: prefer           # in production, use verify-full, with ssl.sslrootcert

outbox:
  table: public.outbox        # safer in a schema where others cannot create objects, such as outbox.outbox
  writers: []                 # existing roles of your services; each is granted INSERT
  payload: jsonb              # or bytea, for Avro, Protobuf and other binary payloads
  partition: none             # or daily: old rows are then removed with DROP TABLE, not DELETE
  rows: kept                  # or deleted, if your application deletes rows: a loss can then go unnoticed
  retention: 7 days           # longer than the longest outage you want to recover from

kafka:
  client:                     # any property of librdkafka, passed to Python clients unchanged
    bootstrap.servers: ${OUTBOX_KAFKA_BOOTSTRAP:-<kafka>}
  topic: <topic_scope>.event.{aggregate_type}   # the prefix keeps the topics of different pipelines apart
  defaults:
    partitions: 6
    replication_factor: auto  # one replica on each broker, up to three
    config: {retention.ms: 1209600000}  # must exceed outbox.retention, or old rows cannot be pruned
  aggregates:                 # topics that apply creates; others are created by their first event
    order: {}                 # an example: put your aggregate types here

connect:
  url: ${OUTBOX_CONNECT_URL:-<connect>}
  managed_by: outboxctl       # operator for Strimzi; external for MSK Connect, Confluent Cloud, Debezium Server

watch:
  heartbeat_interval: 10s     # how often `outboxctl watch` sends heartbeats; with `off`, the connector sends them
  roles: []                   # roles to create, with the privileges for `watch` and `status`
  warn: {seconds_left: 4h}    # time left until the slot is invalidated or the disk is full
  critical: {seconds_left: 1h}
  disk: {size: unknown}       # such as 200GB; used to forecast when the server's disk will be full
  groups: []                  # consumer groups to watch
