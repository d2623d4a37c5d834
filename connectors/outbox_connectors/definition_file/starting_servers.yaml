# PostgreSQL, Kafka and Kafka Connect with Debezium, for developing the pipeline <pipeline> on this machine.
#
#   docker compose up --wait         starts them
#   outboxctl apply                  creates the pipeline of outbox.yaml
#   source .outbox/env               gives this shell their addresses and passwords, for psql and your application
#   docker compose down              stops them; --volumes also deletes their data
#
# Git ignores the passwords in .outbox. In a new checkout, `outboxctl init <pipeline> --compose` writes them.
# Not for production: Kafka and Connect have no authentication, so all ports are bound to localhost.
# Requires Docker 25 or later, and Compose 2.24 or later.

x-server: &server
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 1g
  stop_grace_period: 30s
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-health: &health
  interval: 10s
  timeout: 5s
  start_period: 10m  # for a busy machine; ends at the first successful check
  start_interval: 1s

services:
  postgres:
    <<: *server
    image: postgres:18
    user: postgres
    command:
      - postgres
      - -cwal_level=logical
      - -chba_file=/etc/pg_hba.conf
      - -cmax_slot_wal_keep_size=4GB  # limits the disk that an abandoned slot can use
      - -cidle_in_transaction_session_timeout=1h
    env_file: [.outbox/postgres.env, .outbox/connector.env]
    environment:
      POSTGRES_DB: "<database>"
    configs:
      - {source: pg_hba, target: /etc/pg_hba.conf}
      - {source: connector_role, target: /docker-entrypoint-initdb.d/connector_role.sql}
    ports: ["127.0.0.1:<postgres_port>:5432"]
    volumes: ["postgres-<volume_suffix>:/var/lib/postgresql"]
    shm_size: 128m
    healthcheck:
      <<: *health
      # Over TCP: during its first initialization the server listens on the Unix socket only.
      test: [CMD, pg_isready, --quiet, --host=127.0.0.1, --username=postgres]

  kafka:
    <<: *server
    # Kafka 4.3 and 4.4 can lose a committed transaction when the broker restarts (KAFKA-20734).
    image: apache/kafka:4.2.2
    environment:
      CLUSTER_ID: b3V0Ym94LXBpcGVsaW5lLQ
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_INTER_BROKER_LISTENER_NAME: INSIDE
      KAFKA_LISTENERS: INSIDE://:9092,OUTSIDE://:<kafka_port>,CONTROLLER://localhost:9093
      KAFKA_ADVERTISED_LISTENERS: INSIDE://kafka:9092,OUTSIDE://127.0.0.1:<kafka_port>
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INSIDE:PLAINTEXT,OUTSIDE:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: 0
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"  # topics get the partitions of the definition
      KAFKA_LOG_CLEANER_DEDUPE_BUFFER_SIZE: 4194304  # the default is half of this heap
      KAFKA_HEAP_OPTS: -Xms256m -Xmx256m
    ports: ["127.0.0.1:<kafka_port>:<kafka_port>"]
    volumes: ["kafka-<volume_suffix>:/var/lib/kafka/data"]
    tmpfs: [/etc/kafka/secrets, /mnt/shared/config]  # the image's other volumes
    healthcheck:
      <<: *health
      # A raw ApiVersions request shows that the broker answers, without starting a JVM for it.
      test:
        - CMD
        - bash
        - -c
        - >-
          exec 3<>/dev/tcp/127.0.0.1/9092 &&
          printf '\0\0\0\12\0\22\0\0\0\0\0\1\377\377' >&3 &&
          test "$$(timeout 3 head -c 8 <&3 | wc -c)" -eq 8

  connect:
    <<: *server
    image: quay.io/debezium/connect:3.7.1.Final
    depends_on:
      postgres: {condition: service_healthy}
      kafka: {condition: service_healthy}
    env_file: [.outbox/connector.env]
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
      OFFSET_FLUSH_INTERVAL_MS: 5000  # after a crash, everything since the last flush is delivered again
      CONNECT_LISTENERS: http://:8083
      CONNECT_PLUGIN_DISCOVERY: service_load  # starts half a minute faster than a scan of every class
      # A connector's configuration may refer to variables that begin with OUTBOX_, such as its password.
      CONNECT_CONFIG_PROVIDERS: env
      CONNECT_CONFIG_PROVIDERS_ENV_CLASS: org.apache.kafka.common.config.provider.EnvVarConfigProvider
      CONNECT_CONFIG_PROVIDERS_ENV_PARAM_ALLOWLIST_PATTERN: OUTBOX_.*
      HEAP_OPTS: -Xms256m -Xmx256m
    ports: ["127.0.0.1:<connect_port>:8083"]
    tmpfs: [/kafka/config, /kafka/data, "/kafka/logs:size=64m"]  # the image's volumes; the state is in Kafka
    healthcheck:
      <<: *health
      test: [CMD, curl, --noproxy, localhost, --fail, --silent, --output, /dev/null, "http://localhost:8083/health"]

configs:
  # The connector's role has REPLICATION, which can read all data, so it is restricted to one database.
  pg_hba:
    content: |
      local all all trust
      host "<database>" <pipeline>_cdc samenet scram-sha-256
      host all,replication <pipeline>_cdc all reject
      host all all all scram-sha-256
  # Runs once, when the volume is empty. `outboxctl apply` grants the role what it needs.
  connector_role:
    content: |
      \getenv password OUTBOX_CDC_PASSWORD
      SET log_min_error_statement = 'panic';
      CREATE ROLE "<pipeline>_cdc" LOGIN REPLICATION PASSWORD :'password';
      REVOKE CONNECT ON DATABASE postgres, template1 FROM PUBLIC;
      SELECT 'ALTER SYSTEM SET output_plugin_libraries = pgoutput'
        FROM pg_settings WHERE name = 'output_plugin_libraries' \gexec

# PostgreSQL keeps the passwords with which its volume was created, so `outboxctl init` uses new volume names.
volumes:
  postgres-<volume_suffix>:
  kafka-<volume_suffix>:
