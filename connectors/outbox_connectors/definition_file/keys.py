"""The table of all keys of a definition file, each with its type, default and meaning.

The file parser, `outbox.schema.json` and the reference documentation are all driven by this table. To add a
key, add a row here, a field in `definition.py`, and a line that reads it in `sections.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from outbox_connectors import value_types as types
from outbox_connectors.definition import MAX_SHARDS
from outbox_connectors.value_types import ValueType


@dataclass(frozen=True, slots=True)
class Key:
    """The specification of one key in the definition file.

    `path` is the dotted name, such as `postgres.slot`. A `*` in it stands for a name that the user chooses.

    `default` is the default value as YAML text. It can refer to another key in angle brackets:
    `<pipeline>_outbox` becomes `shop_outbox` for the pipeline `shop`.

    If `default` is None, the key is required, except in a file that sets the key named in `unless`.
    """

    path: str
    type: ValueType
    default: str | None
    meaning: str
    unless: str = ""


def _topic(path: str, partitions: str, replicas: str) -> tuple[Key, ...]:
    moved = "Number of partitions. More can be added later, but keys then move to other partitions."
    copies = "Copies of each partition; use 3 if there are at least three brokers."
    config = "Topic properties as Kafka names them, such as retention.ms."
    return (
        Key(f"{path}.partitions", types.whole_number(1, 10_000), partitions, moved),
        Key(f"{path}.replication_factor", types.whole_number(1, 100), replicas, copies),
        Key(f"{path}.config", types.PROPERTIES, "", config),
    )


_COLUMNS: Final = (
    ("id", "the event's id: uuid, bigint, integer, text or varchar"),
    ("aggregate_type", "the aggregate type, which names the topic"),
    ("aggregate_id", "the aggregate's id, which becomes the record's key"),
    ("event_type", "the event's type"),
    ("event_version", "the version of the payload"),
    ("payload", "the payload"),
    ("occurred_at", "the event's time: timestamptz, or timestamp in UTC; prune and --since need it"),
    ("position", "a number that increases with each row, such as a bigint id; recover needs it"),
    ("traceparent", "the trace context"),
    ("correlation_id", "the correlation id"),
    ("causation_id", "the causation id"),
    ("headers", "the application's headers"),
)

_ENCODINGS: Final = (
    "plain (text or bytes unchanged), json, json_with_schema, or other (the converter in connect.config)."
)
_LEFT: Final = "Threshold for the time left until the slot is invalidated or the disk is full, such as 4h."

# fmt: off
KEYS: Final = (
    Key("pipeline", types.PIPELINE, None,
        "Name of the pipeline. By default, the slot, publication, connector and topic prefix are named after "
        "it. At most 56 characters of a-z, 0-9 and _."),

    Key("postgres", types.SECTION, None, "The database side."),
    Key("postgres.admin", types.TEXT, "",
        "libpq connection string of a role that may create the objects. If it is empty, libpq's PG* "
        "environment variables apply."),
    Key("postgres.database", types.TEXT, "",
        "Database that holds the outbox. Only for RabbitMQ, where it replaces the postgres.connector "
        "section."),
    Key("postgres.connector", types.SECTION, None, "How Kafka Connect reaches the database.",
        unless="postgres.database"),
    Key("postgres.connector.host", types.SOME_TEXT, None, "Host name, as Connect's workers see it."),
    Key("postgres.connector.port", types.whole_number(1, 65_535), "5432", "Port."),
    Key("postgres.connector.database", types.IDENTIFIER, None, "Database that holds the outbox."),
    Key("postgres.connector.user", types.IDENTIFIER, None,
        "Role that Connect logs in as. apply creates it with LOGIN, REPLICATION and SELECT on the outbox. "
        "REPLICATION can read all data of the server: see docs/how-to/secure.md."),
    Key("postgres.connector.password", types.REFERENCE, None,
        "Reference that Connect resolves on its worker: ${env:VARIABLE} or ${file:/path:key}. A literal "
        "password is refused, because Connect's REST API would show it. Required unless there is a client "
        "certificate or the connector is adopted.",
        unless="postgres.connector.ssl.sslcert"),
    Key("postgres.connector.role_password", types.TEXT, "",
        "Password for the role when apply creates it; PostgreSQL stores a SCRAM verifier. Leave it empty if "
        "the role exists."),
    Key("postgres.connector.sslmode", types.SSL_MODE, "prefer",
        "TLS mode for the database. The mode prefer does not verify the server; use verify-full in "
        "production."),
    Key("postgres.connector.ssl", types.SECTION, "", "Files on every Connect worker."),
    Key("postgres.connector.ssl.sslrootcert", types.TEXT, "",
        "CA certificate, a path on every Connect worker."),
    Key("postgres.connector.ssl.sslcert", types.TEXT, "",
        "Client certificate, a path on every Connect worker."),
    Key("postgres.connector.ssl.sslkey", types.TEXT, "",
        "Key of the client certificate, a path on every Connect worker."),
    Key("postgres.connector.ssl.sslpassword", types.TEXT, "",
        "Reference to the password of the key, resolved by Connect."),
    Key("postgres.slot", types.SLOT, "<pipeline>_outbox", "Name of the replication slot."),
    Key("postgres.publication", types.PUBLICATION, "<pipeline>_outbox", "Name of the publication."),
    Key("postgres.shards", types.whole_number(1, MAX_SHARDS), "1",
        "Number of slots and connectors among which the aggregates are divided. More than one needs "
        "PostgreSQL 15 or later. `outboxctl reshard` changes it for a live outbox."),
    Key("postgres.failover", types.FLAG, "true", "Create a failover slot on PostgreSQL 17 and later."),
    Key("postgres.restrict_messages", types.FLAG, "false",
        "Revoke pg_logical_emit_message from PUBLIC in this database, also for other tools."),

    Key("outbox", types.SECTION, "", "The outbox table."),
    Key("outbox.table", types.TABLE, "public.outbox", "The table, as schema.table."),
    Key("outbox.writers", types.IDENTIFIERS, "", "Roles that get INSERT."),
    Key("outbox.payload", types.PAYLOAD, "jsonb",
        "Type of the payload column: jsonb or bytea. For an existing json or text column write jsonb."),
    Key("outbox.partition", types.PARTITIONING, "none",
        "Partitioning of the table: none or daily. With daily, `outboxctl prune` drops old partitions."),
    Key("outbox.keep", types.DURATION, "7 days",
        "How long rows are kept. Choose a time longer than the longest outage that you want to recover from "
        "and shorter than the topics' retention.ms."),
    Key("outbox.columns", types.SECTION, "",
        "Column names of an existing table that apply did not create. Omit this for a standard outbox."),
    *(Key(f"outbox.columns.{name}", types.TEXT, "", f"Unquoted name of the column with {meaning}.")
      for name, meaning in _COLUMNS),
    Key("outbox.owner", types.TEXT, "",
        "Role that owns an existing table. It is trusted: its triggers may run in the sessions of "
        "postgres.admin."),
    Key("outbox.add_position", types.FLAG, "false",
        "Add an identity column named position to an existing table. The commands relay, switch and recover "
        "need it if the event ids are not numbers. PostgreSQL rewrites the table, and blocks readers and "
        "writers meanwhile."),
    Key("outbox.add_constraints", types.FLAG, "false",
        "Add CHECK constraints (NOT VALID) to an existing table. They reject new rows that Kafka cannot "
        "store."),

    Key("record", types.SECTION, "", "The Kafka record that a row becomes."),
    Key("record.key", types.ENCODING, "plain", f"Encoding of the key: {_ENCODINGS}"),
    Key("record.value", types.ENCODING, "plain", f"Encoding of the value: {_ENCODINGS}"),
    Key("record.expand_json", types.FLAG, "false",
        "Parse the payload, so that the record's value is a JSON object instead of a JSON-encoded string."),
    Key("record.envelope", types.PLACEMENTS, "",
        "Extra columns to put into the record's value, next to the payload. Write each as column, or as "
        "column:name to rename it."),
    Key("record.headers", types.PLACEMENTS, "",
        "Columns that become record headers, in order, after the id header. Write each as column, or as "
        "column:name to rename it. By default, the standard headers are used."),
    Key("record.context_headers", types.FLAG, "false",
        "Put Debezium's four __debezium.context headers before the id header."),
    Key("record.timestamp", types.TEXT, "",
        "Column of type timestamp that becomes the record's timestamp. Empty: the time of publishing."),
    Key("record.tombstone_on_empty", types.FLAG, "false", "Publish a NULL or blank payload as a tombstone."),

    Key("kafka", types.SECTION, None, "The Kafka side.", unless="relay.url"),
    Key("kafka.client", types.KAFKA_CLIENT, None,
        "Any property of librdkafka, passed to Python clients unchanged; bootstrap.servers is required. "
        "For OAuth, set oauth_cb to the name of a Python module that has a token function named oauth_cb."),
    Key("kafka.topic", types.TOPIC_TEMPLATE, "outbox.event.{aggregate_type}",
        "Template for topic names. It may have at most 49 characters besides {aggregate_type}."),
    Key("kafka.defaults", types.SECTION, "", "Settings of every topic, unless overridden in aggregates."),
    *_topic("kafka.defaults", "6", "1"),
    Key("kafka.aggregates", types.TOPICS, "",
        "Aggregate types whose topics `outboxctl apply` creates before their first event."),
    *_topic("kafka.aggregates.*", "<kafka.defaults.partitions>", "<kafka.defaults.replication_factor>"),
    Key("kafka.only_aggregates", types.FLAG, "false",
        "Treat kafka.aggregates as the complete list of types, and hide other topics matching kafka.topic."),

    Key("connect", types.SECTION, "", "Kafka Connect and the connector."),
    Key("connect.url", types.URL, "http://connect:8083", "REST address, including a path prefix."),
    Key("connect.connector", types.CONNECT_NAME, "<pipeline>-outbox", "Name of the connector."),
    Key("connect.topic_prefix", types.CONNECT_NAME, "<pipeline>",
        "Debezium's topic.prefix; stored offsets are keyed by it."),
    Key("connect.auth", types.SECTION, "", "Authentication at the REST API. Empty: none."),
    Key("connect.auth.user", types.TEXT, "", "User of Basic authentication."),
    Key("connect.auth.password", types.TEXT, "", "Password for Basic authentication."),
    Key("connect.auth.bearer", types.TEXT, "", "Bearer token, instead of user and password."),
    Key("connect.auth.ca_file", types.TEXT, "", "CA certificate to verify the server with."),
    Key("connect.auth.cert_file", types.TEXT, "", "Client certificate."),
    Key("connect.auth.key_file", types.TEXT, "", "Key of the client certificate."),
    Key("connect.config", types.PROPERTIES, "",
        "Connector properties. They override those that apply sets."),
    Key("connect.adopted", types.FLAG, "false",
        "Marks a pre-existing connector. It gets only the properties derived from this file, and none of "
        "our defaults. `outboxctl adopt` sets this."),
    Key("connect.keep", types.PROPERTIES, "",
        "Properties of an adopted connector that `outboxctl apply` leaves unchanged. Map each property name "
        "to what Kafka Connect holds for it: the word `absent` (not set), the word `secret` (a plaintext "
        "secret), or its ${provider:...} reference. When outboxctl needs the real value, such as the "
        "database host, it uses the other keys of this file."),
    Key("connect.exactly_once", types.FLAG, "false",
        "Write each event to its topic exactly once, for readers with isolation.level=read_committed. Every "
        "worker of the Connect cluster needs exactly.once.source.support=enabled."),
    Key("connect.managed_by", types.MANAGED_BY, "outboxctl",
        "Who registers the connector: outboxctl, or operator (such as Strimzi). With operator, `outboxctl "
        "plan` still shows differences, but `outboxctl apply` does not change the connector."),

    Key("relay", types.SECTION, "", "Where `outboxctl relay` publishes."),
    Key("relay.destination", types.DESTINATION, "kafka",
        "Either kafka or rabbitmq. The other relay keys apply only to RabbitMQ. With RabbitMQ, you can "
        "omit the kafka and connect sections."),
    Key("relay.url", types.TEXT, "", "The broker: amqp://user@host:5672/vhost, or amqps:// for TLS."),
    Key("relay.password", types.TEXT, "",
        "The user's password: ${VARIABLE}, or a reference that is resolved for each new connection: "
        "${env:VARIABLE}, ${file:/path} or ${file:/path.properties:key}."),
    Key("relay.ca_file", types.TEXT, "", "CA certificate to verify the broker with. Empty: the system's."),
    Key("relay.cert_file", types.TEXT, "", "Client certificate. Used to log in if url contains no user."),
    Key("relay.key_file", types.TEXT, "", "Key of the client certificate."),
    Key("relay.exchange", types.EXCHANGE, "outbox.event", "Exchange to which every event is published."),
    Key("relay.exchange_type", types.EXCHANGE_TYPE, "topic", "Type with which the exchange is declared."),
    Key("relay.routing_key", types.ROUTING_KEY, '"{aggregate_type}"',
        "Routing key of an event; may contain {aggregate_type}, {aggregate_id} and {event_type}."),
    Key("relay.declare", types.FLAG, "true", "Let apply and relay --init declare a durable exchange."),
    Key("relay.queues", types.TEXTS, "",
        "Queues that must be bound to the exchange. The relay waits while one does not exist; with "
        "management_url, status also reports one that is not bound."),
    Key("relay.management_url", types.TEXT, "",
        "Management API, such as http://host:15672. With it, status and watch show the bound queues."),

    Key("watch", types.SECTION, "", "How the pipeline is watched."),
    Key("watch.ticker", types.TICKER, "10s",
        "Interval of the heartbeats that `outboxctl watch` sends, 1s to 1h. With off, the connector sends "
        "its own heartbeats."),
    Key("watch.roles", types.IDENTIFIERS, "",
        "Roles that run `outboxctl watch` and `status`. `apply` creates them if they are missing, and grants "
        "what monitoring needs. If empty, the roles in outbox.writers may send ticks."),
    Key("watch.role_password", types.TEXT, "", "Password for the roles of watch.roles that `apply` creates."),
    Key("watch.warn", types.SECTION, "", "Warning threshold."),
    Key("watch.warn.seconds_left", types.DURATION, "4h", _LEFT),
    Key("watch.critical", types.SECTION, "", "Critical threshold."),
    Key("watch.critical.seconds_left", types.DURATION, "1h", _LEFT),
    Key("watch.groups", types.TEXTS, "", "Consumer groups to watch."),
    Key("watch.reconcile", types.FLAG, "true",
        "Whether `outboxctl watch` and `status` compare every row with Kafka, which reads the topics once "
        "more. With false, the best verdict is `unproven`."),
    Key("watch.webhooks", types.SECTION, "", "Webhook endpoints to watch."),
    Key("watch.webhooks.inbox", types.TEXT, "",
        "Inbox table of the endpoints, usually inbox. If it is empty, no endpoints are watched."),
    Key("watch.webhooks.dsn", types.TEXT, "",
        "libpq connection string of that inbox's database. If it is empty, the outbox's database is read "
        "as postgres.admin."),
    Key("watch.webhooks.max_wait", types.DURATION, "5m",
        "An endpoint lags when one of its deliveries has waited longer than this."),
    Key("watch.disk", types.SECTION, "", "Disk space for WAL."),
    Key("watch.disk.free_from", types.DISK, "unknown",
        "Free disk space for WAL: unknown, a size such as 200GB, or an absolute path on the disk that holds "
        "the WAL, whose free space is then measured."),
)
# fmt: on


def _sections() -> Iterator[tuple[str, Mapping[str, Key]]]:
    for path in dict.fromkeys(key.path.rpartition(".")[0] for key in KEYS):
        inside = [key for key in KEYS if key.path.rpartition(".")[0] == path]
        yield path, {key.path.rpartition(".")[2]: key for key in inside}


SECTIONS: Final[Mapping[str, Mapping[str, Key]]] = dict(_sections())
