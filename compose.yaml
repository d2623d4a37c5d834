# The whole pipeline on one machine:
#
#   docker compose up --build --wait                 postgres, kafka, connect, provisioned
#   docker compose --profile demo up --build --wait  the same with the sample shop and billing
#   docker compose --profile observability up --wait the same with Prometheus and Grafana
#   docker compose --profile rabbitmq up --wait postgres rabbitmq   the servers for a relay to RabbitMQ
#   docker compose exec watch outboxctl status       the state of the pipeline
#   docker compose exec watch outboxctl doctor       known problems of its set-up
#   docker compose --profile '*' down                stops all of it; --volumes also deletes the data
#
# Send a first event, and see it arrive (the watch's role may not write one):
#
#   docker compose run --rm provision outboxctl send order 42 OrderPlaced '{"total": 99}'
#   docker compose exec watch outboxctl tail --from-beginning --max 1
#
# connectors/outbox.yaml and the servers' configuration are part of the image. After a change, use `up --build`.
# For a project of your own, `outboxctl init NAME --compose` writes a smaller file that needs no clone.
#
# Every port binds to 127.0.0.1. Settings, from the environment or a .env file:
#
#   OUTBOX_POSTGRES_PORT  OUTBOX_KAFKA_PORT  OUTBOX_CONNECT_PORT   ports on this machine
#   OUTBOX_WATCH_PORT  OUTBOX_PROMETHEUS_PORT  OUTBOX_GRAFANA_PORT
#   OUTBOX_RABBITMQ_PORT  OUTBOX_RABBITMQ_MANAGEMENT_PORT
#   OUTBOX_EXACTLY_ONCE        enabled: Connect writes no event twice to a topic
#   OUTBOX_POSTGRES_PASSWORD   the superuser, used by `provision` alone
#   OUTBOX_CDC_PASSWORD        the role of Kafka Connect: the worker reads it from its environment,
#                              its stored configuration holds only the reference
#   OUTBOX_WATCH_PASSWORD      the monitoring role, which `provision` creates
#   OUTBOX_APP_PASSWORD        the roles of the two applications, and RabbitMQ's user `outbox`
#
# A password that is not set is generated at the first `up`; PostgreSQL keeps those with which its volume was
# created. To read one: docker compose exec postgres cat /passwords/postgres/password
name: outbox

x-logging: &logging
  driver: json-file
  options: {max-size: 10m, max-file: "3"}

# Every service runs without root and without capabilities, and cannot gain either.
x-unprivileged: &unprivileged
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  pids_limit: 2048

# Our own services.
x-outbox: &outbox
  <<: *unprivileged
  image: outbox-pipeline:0.3.0
  pull_policy: never  # `passwords` builds it; several builds of one name can collide
  init: true
  read_only: true
  tmpfs: ["/tmp:size=128m"]  # `audit` and `recover` keep event ids there
  mem_limit: 384m
  logging: *logging
  volumes:
    - password-app:/passwords/app:ro

# The connection of our services to the shop's database, as the shop's role.
x-shop: &shop
  OUTBOX_EXACTLY_ONCE: ${OUTBOX_EXACTLY_ONCE:-disabled}
  PGHOST: postgres
  PGDATABASE: shop
  PGUSER: shop_app
  PGPASSFILE: /passwords/app/pgpass
  XDG_STATE_HOME: /tmp
  no_proxy: connect  # Docker passes its client's proxy to every container

services:
  # Writes each password to a volume of its own, which only the services that need it mount.
  # Also copies the servers' configuration from the image, since after a strict umask they cannot read the clone.
  passwords:
    <<: *outbox
    build: .
    command: [sh, -c, python write_passwords.py /passwords && cp -R configuration/* /configuration]
    network_mode: none
    environment:
      OUTBOX_POSTGRES_PASSWORD: ${OUTBOX_POSTGRES_PASSWORD:-}
      OUTBOX_CDC_PASSWORD: ${OUTBOX_CDC_PASSWORD:-}
      OUTBOX_WATCH_PASSWORD: ${OUTBOX_WATCH_PASSWORD:-}
      OUTBOX_APP_PASSWORD: ${OUTBOX_APP_PASSWORD:-}
    volumes:
      - configuration-postgres:/configuration/postgres
      - configuration-prometheus:/configuration/prometheus
      - configuration-grafana:/configuration/grafana
      - password-postgres:/passwords/postgres
      - password-cdc:/passwords/cdc
      - password-watch:/passwords/watch
      - password-app:/passwords/app
    restart: "no"

  postgres:
    <<: *unprivileged
    image: postgres:18
    user: postgres
    read_only: true
    tmpfs: [/tmp, "/var/run/postgresql:mode=1777"]
    depends_on:
      passwords: {condition: service_completed_successfully}
    command:
      - postgres
      - -cwal_level=logical
      - -chba_file=/docker-entrypoint-initdb.d/pg_hba.conf
      # Limits the disk that an abandoned slot can use.
      - -cmax_slot_wal_keep_size=4GB
      - -cidle_in_transaction_session_timeout=1h
    environment:
      POSTGRES_DB: shop
      POSTGRES_PASSWORD_FILE: /passwords/postgres/password
    ports:
      - 127.0.0.1:${OUTBOX_POSTGRES_PORT:-25432}:5432
    volumes:
      - postgres:/var/lib/postgresql
      # Without nocopy, the empty volume would get the owner of this image's folder.
      - configuration-postgres:/docker-entrypoint-initdb.d:ro,nocopy
      - password-postgres:/passwords/postgres:ro
      - password-app:/passwords/app:ro
    healthcheck:
      # Over TCP: during its first initialization the server listens on the Unix socket only.
      test: [CMD, pg_isready, --quiet, --host=127.0.0.1, --username=postgres, --dbname=shop]
      interval: 10s
      timeout: 5s
      start_period: 10m  # for a busy machine; the first answer ends the wait
      start_interval: 500ms
    shm_size: 128m
    mem_limit: 1g
    stop_grace_period: 30s
    restart: unless-stopped
    logging: *logging

  kafka:
    <<: *unprivileged
    # Not read-only: the image writes its configuration next to its programs at each start.
    # Kafka 4.3 and 4.4 can lose a committed transaction when the broker restarts (KAFKA-20734).
    image: apache/kafka:4.2.2
    environment:
      CLUSTER_ID: b3V0Ym94LXBpcGVsaW5lLQ
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_INTER_BROKER_LISTENER_NAME: INSIDE
      KAFKA_LISTENERS: INSIDE://:9092,OUTSIDE://:29092,CONTROLLER://localhost:9093
      KAFKA_ADVERTISED_LISTENERS: INSIDE://kafka:9092,OUTSIDE://127.0.0.1:${OUTBOX_KAFKA_PORT:-29092}
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INSIDE:PLAINTEXT,OUTSIDE:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      # One broker.
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_MIN_ISR: 1
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: 0
      # `outboxctl apply` creates the topics with the partitions of the definition.
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      # The default is 128 MB, half of this heap.
      KAFKA_LOG_CLEANER_DEDUPE_BUFFER_SIZE: 4194304
      KAFKA_HEAP_OPTS: -Xms256m -Xmx256m
    ports:
      - 127.0.0.1:${OUTBOX_KAFKA_PORT:-29092}:29092
    volumes:
      - kafka:/var/lib/kafka/data
    # The image's other volumes; otherwise every `down` would leave two anonymous volumes behind.
    tmpfs: [/etc/kafka/secrets, /mnt/shared/config]
    healthcheck:
      # A raw ApiVersions request shows that the broker answers, without starting a JVM for it.
      test:
        - CMD
        - bash
        - -c
        - >-
          exec 3<>/dev/tcp/127.0.0.1/9092 &&
          printf '\0\0\0\12\0\22\0\0\0\0\0\1\377\377' >&3 &&
          test "$$(timeout 3 head -c 8 <&3 | wc -c)" -eq 8
      interval: 10s
      timeout: 5s
      start_period: 10m
      start_interval: 500ms
    mem_limit: 1g
    stop_grace_period: 30s
    restart: unless-stopped
    logging: *logging

  connect:
    <<: *unprivileged
    image: quay.io/debezium/connect:3.7.1.Final
    read_only: true
    entrypoint: [bash, -c, 'OUTBOX_CDC_PASSWORD="$$(cat /passwords/cdc/password)" exec "$$@"', bash]
    command: [/docker-entrypoint.sh, start]
    depends_on:
      postgres: {condition: service_healthy}
      kafka: {condition: service_healthy}
    environment:
      BOOTSTRAP_SERVERS: kafka:9092
      GROUP_ID: outbox-connect
      ADVERTISED_HOST_NAME: connect
      CONFIG_STORAGE_TOPIC: outbox-connect-configs
      OFFSET_STORAGE_TOPIC: outbox-connect-offsets
      STATUS_STORAGE_TOPIC: outbox-connect-status
      CONNECT_CONFIG_STORAGE_REPLICATION_FACTOR: 1
      CONNECT_OFFSET_STORAGE_REPLICATION_FACTOR: 1
      CONNECT_STATUS_STORAGE_REPLICATION_FACTOR: 1
      # After a crash, everything since the last flush is delivered again; the default is one minute.
      OFFSET_FLUSH_INTERVAL_MS: 5000
      CONNECT_EXACTLY_ONCE_SOURCE_SUPPORT: ${OUTBOX_EXACTLY_ONCE:-disabled}
      CONNECT_LISTENERS: http://:8083
      # Reads the plug-ins' service files instead of scanning every class; starts half a minute faster.
      CONNECT_PLUGIN_DISCOVERY: service_load
      # Connector configurations may refer to ${env:OUTBOX_...} and ${file:/run/secrets/...:key}, and to no
      # other variable or file of this container.
      CONNECT_CONFIG_PROVIDERS: env,file
      CONNECT_CONFIG_PROVIDERS_ENV_CLASS: org.apache.kafka.common.config.provider.EnvVarConfigProvider
      CONNECT_CONFIG_PROVIDERS_ENV_PARAM_ALLOWLIST_PATTERN: OUTBOX_.*
      CONNECT_CONFIG_PROVIDERS_FILE_CLASS: org.apache.kafka.common.config.provider.FileConfigProvider
      CONNECT_CONFIG_PROVIDERS_FILE_PARAM_ALLOWED_PATHS: /run/secrets
      HEAP_OPTS: -Xms256m -Xmx256m
    ports:
      - 127.0.0.1:${OUTBOX_CONNECT_PORT:-28083}:8083
    volumes:
      - ./compose/secrets:/run/secrets:ro
      - password-cdc:/passwords/cdc:ro
    # The image's volumes. Connect keeps its state in Kafka. Compression libraries are loaded from /tmp.
    tmpfs: [/kafka/config, /kafka/data, "/kafka/logs:size=64m", "/tmp:exec,size=64m"]
    healthcheck:
      # Returns 200 once the worker has joined its group and read its topics.
      test: [CMD, curl, --noproxy, localhost, --fail, --silent, --output, /dev/null, "http://localhost:8083/health"]
      interval: 10s
      timeout: 5s
      start_period: 10m
      start_interval: 1s
    mem_limit: 1g
    stop_grace_period: 30s
    restart: unless-stopped
    logging: *logging

  # Creates what connectors/outbox.yaml defines and verifies the delivery to Kafka. Idempotent.
  provision:
    <<: *outbox
    entrypoint:
      - bash
      - -c
      - >-
        OUTBOX_CDC_PASSWORD="$$(cat /passwords/cdc/password)"
        OUTBOX_WATCH_PASSWORD="$$(cat /passwords/watch/password)" exec "$$@"
      - bash
    command: [outboxctl, -f, connectors/outbox.yaml, apply]
    depends_on:
      connect: {condition: service_healthy}
    environment:
      <<: *shop
      PGUSER: postgres
      PGPASSFILE: /passwords/postgres/pgpass
    volumes:
      - password-postgres:/passwords/postgres:ro
      - password-cdc:/passwords/cdc:ro
      - password-watch:/passwords/watch:ro
    restart: "no"

  # Advances the slot while the outbox is idle, and monitors the pipeline: http://127.0.0.1:29187/ is a
  # status page, /metrics is for Prometheus.
  watch:
    <<: *outbox
    # It runs with the monitoring role, which may not delete. To prune as the owner:
    #   docker compose run --rm provision outboxctl -f connectors/outbox.yaml prune
    command: [outboxctl, -f, connectors/outbox.yaml, watch, --serve, "0.0.0.0:9187", --no-history, --no-maintenance]
    depends_on:
      provision: {condition: service_completed_successfully}
    environment:
      <<: *shop
      PGUSER: shop_watch
      PGPASSFILE: /passwords/watch/pgpass
      OUTBOX_HEALTH_URL: http://127.0.0.1:9187/healthz
      OUTBOX_ALLOWED_HOSTS: watch  # the name that Prometheus uses
    volumes:
      - password-watch:/passwords/watch:ro
    mem_limit: 512m  # also for the commands of `docker compose exec`
    ports:
      - 127.0.0.1:${OUTBOX_WATCH_PORT:-29187}:9187
    healthcheck:
      # The test is the image's HEALTHCHECK.
      interval: 10s
      timeout: 5s
      start_period: 10m
      start_interval: 1s
    restart: unless-stopped

  # Prometheus with the alert rules, Grafana with the dashboard (http://127.0.0.1:23000/).
  prometheus:
    <<: *unprivileged
    read_only: true
    image: prom/prometheus:v3.5.0
    profiles: [observability]
    depends_on:
      watch: {condition: service_healthy}
    ports:
      - 127.0.0.1:${OUTBOX_PROMETHEUS_PORT:-29090}:9090
    volumes:
      - configuration-prometheus:/etc/prometheus:ro,nocopy
      - prometheus:/prometheus
    mem_limit: 512m
    logging: *logging
    restart: unless-stopped

  grafana:
    <<: *unprivileged
    image: grafana/grafana:12.2.0
    profiles: [observability]
    depends_on: [prometheus]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      # Turns off every login with a password, so that admin/admin does not work.
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    ports:
      - 127.0.0.1:${OUTBOX_GRAFANA_PORT:-23000}:3000
    volumes:
      - configuration-grafana:/etc/grafana/provisioning:ro,nocopy
    mem_limit: 512m
    logging: *logging
    restart: unless-stopped

  # A broker for `outboxctl relay`: amqp://outbox@127.0.0.1:25673/, management at http://127.0.0.1:25675/.
  rabbitmq:
    <<: *unprivileged
    image: rabbitmq:4.2-management
    profiles: [rabbitmq]
    user: rabbitmq
    hostname: rabbitmq  # the data is stored under the node's name
    read_only: true
    tmpfs: [/tmp]
    entrypoint: [bash, -c, 'RABBITMQ_DEFAULT_PASS="$$(cat /passwords/app/password)" exec "$$@"', bash]
    command: [docker-entrypoint.sh, rabbitmq-server]
    depends_on:
      passwords: {condition: service_completed_successfully}
    environment:
      RABBITMQ_DEFAULT_USER: outbox
      # No busy waiting. The memory alarm has to come before mem_limit, which RabbitMQ does not detect.
      RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: >-
        +sbwt none +sbwtdcpu none +sbwtdio none -rabbit total_memory_available_override_value 2147483648
    ports:
      - 127.0.0.1:${OUTBOX_RABBITMQ_PORT:-25673}:5672
      - 127.0.0.1:${OUTBOX_RABBITMQ_MANAGEMENT_PORT:-25675}:15672
    volumes:
      - rabbitmq:/var/lib/rabbitmq
      - password-app:/passwords/app:ro
    healthcheck:
      # The port opens last, when the node has started.
      test: [CMD, bash, -c, "exec 3<>/dev/tcp/127.0.0.1/5672"]
      interval: 10s
      timeout: 5s
      start_period: 10m
      start_interval: 1s
    mem_limit: 2g
    stop_grace_period: 30s
    restart: unless-stopped
    logging: *logging

  # The sample shop: five orders a second, each committed with its event.
  shop:
    <<: *outbox
    profiles: [demo]
    command: [python, examples/shop.py, --rate, "5"]
    depends_on:
      provision: {condition: service_completed_successfully}
    environment:
      <<: *shop
    restart: unless-stopped

  # The sample billing: one invoice per order, in a database of its own.
  billing:
    <<: *outbox
    profiles: [demo]
    command: [python, examples/billing.py]
    depends_on:
      provision: {condition: service_completed_successfully}
    environment:
      OUTBOX_KAFKA_BOOTSTRAP: kafka:9092
      PGHOST: postgres
      PGDATABASE: billing
      PGUSER: billing_app
      PGPASSFILE: /passwords/app/pgpass
    restart: unless-stopped

volumes:
  prometheus:
  postgres:
  kafka:
  rabbitmq:
  password-postgres:
  password-cdc:
  password-watch:
  password-app:
  configuration-postgres:
  configuration-prometheus:
  configuration-grafana:
