"""The definition of one pipeline: the content of `outbox.yaml`, validated and with every default filled in.

Each key of the file is declared here, on its field. Rules that span several keys are in
`definition_file.sections`. After changing a key, run
`python -m outbox_connectors.definition_file.key_reference connectors`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from enum import StrEnum
from typing import Any, ClassVar, Final, Self, get_args

from outbox_connectors import value_types as types
from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.masking import Secret, is_secret
from outbox_connectors.shared.text.shell import outboxctl
from outbox_connectors.value_types import FLAG, SECRET, TEXT, key, none_if_absent, section

MAX_SHARDS: Final = 64
USUAL_REPLICAS: Final = 3
MIN_IN_SYNC: Final = "min.insync.replicas"
HEARTBEAT_ROUTER: Final = "outboxHeartbeat"  # the alias of a transformation
HEARTBEAT_SUFFIX: Final = "_heartbeat"


@dataclass(frozen=True, slots=True)
class TableName:
    """A table with its schema, both as PostgreSQL stores them (no quoting applied)."""

    schema: str
    name: str

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `schema.table`. The default schema is `public`."""
        schema, _, name = text.rpartition(".")
        return cls(schema or "public", name)


class Payload(StrEnum):
    """The type of the payload column, which decides the value converter."""

    JSONB = "jsonb"
    BYTEA = "bytea"


class Partitioning(StrEnum):
    """How the outbox table is partitioned."""

    NONE = "none"
    DAILY = "daily"


class RowPolicy(StrEnum):
    """Whether published rows must be kept for `outbox.retention`, or may be deleted earlier."""

    KEPT = "kept"
    DELETED = "deleted"


class Encoding(StrEnum):
    """How Kafka Connect's converter writes the key or the value of a record."""

    PLAIN = "plain"  # the text or the bytes of the column, unchanged
    JSON = "json"
    JSON_WITH_SCHEMA = "json_with_schema"  # {"schema": ..., "payload": ...}
    OTHER = "other"  # by a converter that only Kafka Connect can run, such as Avro's


@dataclass(frozen=True, slots=True)
class Placement:
    """A mapping from an outbox column to the name of a record header or envelope field."""

    column: str
    name: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `column` or `column:name`."""
        column, _, name = text.partition(":")
        return cls(column, name or column)


class ManagedBy(StrEnum):
    """Who registers the connector."""

    OUTBOXCTL = "outboxctl"
    OPERATOR = "operator"  # such as Strimzi; Connect's REST API can be read
    EXTERNAL = "external"  # a service without that API, such as MSK Connect or Debezium Server


@dataclass(frozen=True, slots=True)
class PreservedProperty:
    """An entry of `connect.preserve`."""

    stored: str  # `absent`, `secret` or a `${provider:...}` reference
    value: str | None = None  # the effective value, if the definition provides one


@dataclass(frozen=True, slots=True)
class CaptureShard:
    """One of `count` shards of an outbox, each with its own publication, slot and connector.

    Rows are assigned to shards by a hash of their aggregate id, so each aggregate keeps its order.
    """

    number: int  # from 1
    count: int

    def __str__(self) -> str:
        return f"shard {self.number} of {self.count}"

    @property
    def suffix(self) -> str:
        """The name suffix, such as `1of4`. The count keeps old and new shards distinct during a reshard."""
        return f"{self.number}of{self.count}"

    @classmethod
    def named(cls, name: str, base: str) -> Self | None:
        """Parse the shard from a slot or publication name, or return None if the name does not match.

        `BASE_1of4` is shard 1 of 4, and `BASE` is shard 1 of 1.
        """
        if name == base:
            return cls(1, 1)
        match = re.fullmatch(rf"{re.escape(base)}_([1-9]\d?)of([1-9]\d?)", name)
        shard = match and cls(int(match[1]), int(match[2]))
        return shard if shard and max(2, shard.number) <= shard.count <= MAX_SHARDS else None


class Capture(StrEnum):
    """What a slot is known to capture. Provisioning, verification and recovery require an outbox."""

    OUTBOX = "outbox"
    TABLES = "tables"  # whatever a Debezium connector captures
    UNKNOWN = "unknown"  # nothing is known but the slot's name; `connect` and `kafka` are empty


@dataclass(frozen=True, slots=True)
class Ownership:
    """Which parts of a pipeline outboxctl creates and manages, according to the definition.

    The other parts keep their settings and are never removed. `connector.ownership` determines whether the
    live connector is the one that the definition describes.
    """

    capture: Capture
    our_connector: bool  # `apply` creates it from the profile, with its publication and topics
    our_table: bool  # `apply` creates it, with the standard columns
    our_format: bool  # rows and records have the standard format

    @property
    def has_outbox(self) -> bool:
        """Whether there is an outbox at all."""
        return self.capture is Capture.OUTBOX

    @property
    def all_ours(self) -> bool:
        """Whether outboxctl manages the connector and the table, and the record format is standard."""
        return self.our_connector and self.our_format


def _column(meaning: str) -> Any:
    return key(TEXT, "", f"Unquoted name of the column with {meaning}.")


_ENCODINGS: Final = (
    "plain (text or bytes unchanged), json, json_with_schema, or other (the converter in connect.config)."
)
_PLACEMENTS: Final = replace(types.PLACEMENTS, parse=Placement.parse)
_LEFT: Final = "Threshold for the time left until the slot is invalidated or the disk is full, such as 4h."


# fmt: off
@dataclass(frozen=True, slots=True)
class ConnectorSsl:
    """The section `postgres.connector.ssl`."""

    sslrootcert: str = key(TEXT, "", "Path of the CA certificate on every Connect worker.")
    sslcert: str = key(TEXT, "", "Path of the client certificate on every Connect worker.")
    sslkey: str = key(TEXT, "", "Path of the client's private key on every Connect worker.")
    sslpassword: str = key(types.TEXT_REFERENCE, "",
        "Reference to the password of the key, resolved by Connect.")


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectorLogin:
    """The section `postgres.connector`."""

    host: str = key(types.SOME_TEXT, None, "Database host name that the Connect workers use.")
    port: int = key(types.whole_number(1, 65_535), "5432", "Port.")
    database: str = key(types.IDENTIFIER, None, "Database that holds the outbox.")
    user: str = key(types.IDENTIFIER, None,
        "Role that Connect logs in as. apply creates it with LOGIN, REPLICATION and SELECT on the outbox. "
        "A role with REPLICATION can read all data on the server: see docs/how-to/deploy/secure.md.")
    password: str = key(types.REFERENCE, None,
        "Reference that Connect resolves on its worker: ${env:VARIABLE} or ${file:/path:key}. A literal "
        "password is rejected, because Connect's REST API would show it. Required unless there is a client "
        "certificate or the connector is adopted.",
        unless="postgres.connector.ssl.sslcert")
    role_password: Secret = key(SECRET, "",
        "Password that apply sets for the role, hashed except on Neon. It must match the password on the "
        "Connect workers. If apply runs as a superuser, it also updates the password of an existing role. "
        "If this key is empty, the role must already exist, and its password is not changed.")
    sslmode: str = key(types.SSL_MODE, "prefer",
        "TLS mode for the database. The mode prefer does not verify the server; use verify-full in "
        "production.")
    ssl: ConnectorSsl = key(section(ConnectorSsl), "", "Files on every Connect worker.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Postgres:
    """The section `postgres`. `database` is always set. `login` is None if the destination is not Kafka."""

    admin: Secret = key(SECRET, "",
        "libpq connection string of a role that may create the objects. If it is empty, libpq's PG* "
        "environment variables apply. In the keyword=value form, a relative passfile is resolved from the "
        "folder of this file.")
    database: str = key(TEXT, "",
        "Database that holds the outbox. With RabbitMQ, set this instead of the postgres.connector section.")
    login: ConnectorLogin | None = key(section(ConnectorLogin), None,
        "How Kafka Connect reaches the database.", name="connector", unless="postgres.database")
    slot: str = key(types.SLOT, "<pipeline>_outbox", "Name of the replication slot.")
    publication: str = key(types.PUBLICATION, "<pipeline>_outbox", "Name of the publication.")
    shards: int = key(types.whole_number(1, MAX_SHARDS), "1",
        "Number of slots and connectors among which the aggregates are divided. Values above 1 require "
        "PostgreSQL 15 or later. Use `outboxctl reshard` to change the number for a live outbox.")
    failover: bool = key(FLAG, "true", "Create a failover slot on PostgreSQL 17 and later.")
    restrict_messages: bool = key(FLAG, "false",
        "Revoke pg_logical_emit_message from PUBLIC in this database. This also affects other tools.")

    @property
    def connector(self) -> ConnectorLogin:
        """The connector's connection settings. Raises UsageError if the pipeline has no connector."""
        if self.login is None:
            remedy = f"{outboxctl('relay')} publishes its events"
            raise UsageError("this pipeline has no connector", remedy=remedy)
        return self.login


@dataclass(frozen=True, slots=True)
class OutboxColumns:
    """The section `outbox.columns`. An empty field means the standard name, if the table has that column."""

    id: str = _column("the event's id: uuid, bigint, integer, text or varchar")
    aggregate_type: str = _column("the aggregate type, which determines the topic")
    aggregate_id: str = _column("the aggregate's id, which becomes the record's key")
    event_type: str = _column("the event's type")
    event_version: str = _column("the version of the payload")
    payload: str = _column("the payload")
    occurred_at: str = _column(
        "the event's time: timestamptz, or timestamp in UTC; prune and --since need it")
    position: str = _column("a number that increases with each row, such as a bigint id; recover needs it")
    traceparent: str = _column("the trace context")
    correlation_id: str = _column("the correlation id")
    causation_id: str = _column("the causation id")
    headers: str = _column("the application's headers")


@dataclass(frozen=True, slots=True)
class Outbox:
    """The section `outbox`."""

    table: TableName = key(replace(types.TABLE, parse=TableName.parse), "public.outbox",
        "The table, as schema.table.")
    writers: tuple[str, ...] = key(types.IDENTIFIERS, "", "Roles that get INSERT.")
    payload: Payload = key(types.one_of(Payload), "jsonb",
        "Type of the payload column: jsonb or bytea. For an existing json or text column, use jsonb.")
    partition: Partitioning = key(types.one_of(Partitioning), "none",
        "Partitioning of the table: none or daily. With daily, `outboxctl prune` drops old partitions.")
    retention: timedelta = key(types.SOME_TIME, "7 days",
        "How long rows are kept. Choose a time longer than the longest outage that you want to recover from "
        "and shorter than the topics' retention.ms.")
    rows: RowPolicy = key(types.one_of(RowPolicy), "kept",
        "With kept, a trigger rejects every DELETE that does not come from outboxctl, and the relay moves "
        "published rows to a history table, so that a lost event can be found. With deleted, your "
        "application may delete rows, and the relay deletes published rows. Delivery to Kafka is then at "
        "best reported as unverified. With outbox.columns or connect.adopted, the default is deleted, but "
        "the relay still keeps a history.")
    prune_expired: bool = key(FLAG, "false",
        "Let prune delete rows whose Kafka records have expired, if the checkpoint shows that they were "
        "delivered. Any role that can write the checkpoint, such as the monitoring role, can then cause old "
        "rows to be deleted. The relay's history is always pruned in this way, so for the relay this key "
        "only turns off the warning.")
    header_columns: tuple[str, ...] = key(types.HEADER_COLUMNS, "",
        "Additional text columns that apply adds, such as tenant_id. Each becomes a header of the same name.")
    columns: OutboxColumns | None = none_if_absent(key(section(OutboxColumns), "",
        "Column names of an existing table that apply did not create. Omit this for a standard outbox."))
    owner: str = key(TEXT, "",
        "Role that owns an existing table. It is trusted: its triggers may run in the sessions of "
        "postgres.admin.")
    add_position: bool = key(FLAG, "false",
        "Add an identity column named position to an existing table. The commands relay, switch and recover "
        "need it if the event ids are not numbers. PostgreSQL rewrites the table, and blocks readers and "
        "writers meanwhile.")
    add_constraints: bool = key(FLAG, "false",
        "Add CHECK constraints (NOT VALID) to an existing table. They reject new rows that Kafka cannot "
        "store.")

    def column(self, name: str) -> str:
        """Map a standard column name, such as `aggregate_id`, to the actual column name in this table."""
        return (getattr(self.columns, name) if self.columns else "") or name


@dataclass(frozen=True, slots=True)
class RecordFormat:
    """The section `record`. The defaults give the standard format."""

    key: Encoding = types.key(types.one_of(Encoding), "plain", f"Encoding of the key: {_ENCODINGS}")
    value: Encoding = types.key(types.one_of(Encoding), "plain", f"Encoding of the value: {_ENCODINGS}")
    expand_json: bool = types.key(FLAG, "false",
        "Parse the payload, so that the record's value is a JSON object instead of a JSON-encoded string.")
    envelope: tuple[Placement, ...] = types.key(_PLACEMENTS, "",
        "Extra columns to put into the record's value, next to the payload. Each entry is column, or "
        "column:name to rename it.")
    headers: tuple[Placement, ...] | None = none_if_absent(types.key(_PLACEMENTS, "",
        "Columns that become record headers, in order, after the id header. Each entry is column, or "
        "column:name to rename it. By default, the standard headers are used."))
    context_headers: bool = types.key(FLAG, "false",
        "Put Debezium's four __debezium.context headers before the id header.")
    timestamp: str = types.key(TEXT, "",
        "Column of type timestamp to use as the record's timestamp. By default, the publishing time is used.")
    tombstone_on_empty: bool = types.key(FLAG, "false", "Publish a NULL or blank payload as a tombstone.")


@dataclass(frozen=True, slots=True)
class TopicSpec:
    """The desired state of a topic."""

    name: str = ""
    partitions: int = key(types.whole_number(1, 10_000), "6",
        "Number of partitions. More can be added later, but keys then move to other partitions.")
    replication_factor: int | None = key(types.REPLICAS, "auto",
        "Copies of each partition in a new topic. With auto, there is one on each broker, up to three, and "
        "min.insync.replicas lets writes continue while one broker is down.")
    config: Mapping[str, str] = key(types.PROPERTIES, "",
        "Topic properties as Kafka names them, such as retention.ms.")

    def on_brokers(self, brokers: int) -> TopicSpec:
        """Return the settings with which to create the topic on a cluster of this size."""
        if self.replication_factor is not None:
            return self
        replicas = min(brokers, USUAL_REPLICAS)
        in_sync = {MIN_IN_SYNC: str(replicas - 1)} if replicas > 1 else {}
        return replace(self, replication_factor=replicas, config={**in_sync, **self.config})


@dataclass(frozen=True, slots=True)
class Kafka:
    """The section `kafka`. `client` may contain secrets. Defaults are already applied to `aggregates`."""

    name: ClassVar[str] = "kafka"
    title: ClassVar[str] = "Kafka"

    client: Mapping[str, str] = key(types.KAFKA_CLIENT, None,
        "Any property of librdkafka, passed to Python clients unchanged; bootstrap.servers is required. "
        "For OAuth, set oauth_cb to the name of a Python module that has a token function named oauth_cb.",
        repr=False)
    topic: str = key(types.TOPIC_TEMPLATE, "outbox.event.{aggregate_type}",
        "Template for topic names. It may have at most 49 characters besides {aggregate_type}.")
    defaults: TopicSpec = key(section(TopicSpec), "",
        "Settings of every topic, unless overridden in aggregates.")
    aggregates: Mapping[str, TopicSpec] = key(types.by_aggregate_type(TopicSpec, "kafka.defaults"), "",
        "Aggregate types whose topics `outboxctl apply` creates before their first event.")
    only_aggregates: bool = key(FLAG, "false",
        "Treat kafka.aggregates as the complete list of types, and hide other topics matching kafka.topic.")

    def topic_of(self, aggregate_type: str) -> str:
        """Return the name of the topic for events of this aggregate type."""
        return self.topic.replace("{aggregate_type}", aggregate_type)

    def spec_of(self, topic: str) -> TopicSpec:
        """Return the settings with which a topic is created: its aggregate type's, or else the defaults."""
        declared = {spec.name: spec for spec in self.aggregates.values()}
        return declared.get(topic) or replace(self.defaults, name=topic)


@dataclass(frozen=True, slots=True)
class ConnectAuth:
    """The section `connect.auth`."""

    user: str = key(TEXT, "", "User of Basic authentication.")
    password: Secret = key(SECRET, "", "Password for Basic authentication.")
    bearer: Secret = key(SECRET, "", "Bearer token, instead of user and password.")
    ca_file: str = key(TEXT, "", "CA certificate to verify the server with.")
    cert_file: str = key(TEXT, "", "Client certificate.")
    key_file: str = key(TEXT, "", "Key of the client certificate.")

    @property
    def secret_kind(self) -> str | None:
        """The kind of secret that is sent with each request, "token" or "password"; None if there is none."""
        if self.bearer:
            return "token"
        return "password" if self.user else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Connect:
    """The section `connect`."""

    url: str = key(types.URL, "http://connect:8083", "REST address, including a path prefix.")
    connector: str = key(types.CONNECT_NAME, "<pipeline>-outbox", "Name of the connector.")
    topic_prefix: str = key(types.CONNECT_NAME, "<pipeline>",
        "Debezium's topic.prefix; stored offsets are keyed by it.")
    auth: ConnectAuth = key(section(ConnectAuth), "", "Authentication for the REST API, if it needs any.")
    config: Mapping[str, str] = key(types.PROPERTIES, "",
        "Connector properties. They override the generated values.")
    adopted: bool = key(FLAG, "false",
        "Marks a pre-existing connector. It gets only the properties derived from this file, and none of "
        "our defaults. `outboxctl adopt` sets this.")
    preserve: Mapping[str, PreservedProperty] = key(replace(types.PROPERTIES, parse=PreservedProperty), "",
        "Properties of an adopted connector that `outboxctl apply` leaves unchanged. Map each property name "
        "to what Kafka Connect holds for it: the word `absent` (not set), the word `secret` (a plaintext "
        "secret), or its ${provider:...} reference. When outboxctl needs the real value, such as the "
        "database host, it uses the other keys of this file.")
    exactly_once: bool = key(FLAG, "false",
        "Write each event to its topic exactly once, for readers with isolation.level=read_committed. Every "
        "worker of the Connect cluster needs exactly.once.source.support=enabled. Requires outbox.rows: "
        "kept.")
    managed_by: ManagedBy = key(types.one_of(ManagedBy), "outboxctl",
        "Who registers the connector: outboxctl, operator (such as Strimzi) or external (such as MSK "
        "Connect). With operator, `outboxctl plan` shows differences, but `outboxctl apply` does not change "
        "the connector. With external, connect.url is never contacted: see "
        "docs/how-to/deploy/managed-connect.md.")

    @property
    def unknown_properties(self) -> list[str]:
        """The properties that `preserve` marks as secret, although their names do not look like secrets."""
        secrets = (name for name, preserved in self.preserve.items() if preserved.stored == "secret")
        return [name for name in secrets if not is_secret(name)]

    @property
    def has_api(self) -> bool:
        """Whether Connect's REST API is available to read the connector's state, configuration and offset."""
        return self.managed_by is not ManagedBy.EXTERNAL


@dataclass(frozen=True, slots=True, kw_only=True)
class RabbitMQ:
    """The section `relay` for RabbitMQ. Fields that are not keys in the file are parsed from `url`."""

    name: ClassVar[str] = "rabbitmq"
    title: ClassVar[str] = "RabbitMQ"

    url: ClassVar[str] = key(TEXT, "", "The broker: amqp://user@host:5672/vhost, or amqps:// for TLS.")
    host: str
    port: int
    virtual_host: str
    user: str  # empty: the client certificate names the user
    password: Secret = key(SECRET, "",
        "The user's password: ${VARIABLE}, or a reference that is resolved for each new connection: "
        "${env:VARIABLE}, ${file:/path} or ${file:/path.properties:key}.")
    tls: bool
    ca_file: str = key(TEXT, "", "CA certificate for the broker. By default, the system's CAs are used.")
    cert_file: str = key(TEXT, "", "Client certificate. Used to log in if url contains no user.")
    key_file: str = key(TEXT, "", "Key of the client certificate.")
    exchange: str = key(types.EXCHANGE, "outbox.event", "Exchange to which every event is published.")
    routing_key: str = key(types.ROUTING_KEY, '"{aggregate_type}"',
        "Routing key of an event; may contain {aggregate_type}, {aggregate_id} and {event_type}.")
    declare: bool = key(FLAG, "true", "Let apply and relay --init declare a durable topic exchange.")
    queues: tuple[str, ...] = key(types.TEXTS, "",
        "Queues that must be bound to the exchange. The relay waits until all of them exist. If "
        "management_url is set, status also reports queues that are not bound.")
    management_url: str = key(replace(TEXT, parse=lambda url: url.rstrip("/")), "",
        "Management API URL, such as http://host:15672. If set, status and watch show the bound queues.")

    def __str__(self) -> str:
        return f"RabbitMQ at {self.host}:{self.port}"


# `name` is the value of `relay.destination`.
DestinationSettings = Kafka | RabbitMQ
DESTINATIONS: Final[Mapping[str, type[DestinationSettings]]] = {
    kind.name: kind for kind in get_args(DestinationSettings)
}


@dataclass(frozen=True, slots=True)
class _Relay:
    destination: str = key(types.matching("|".join(DESTINATIONS), f"use {' or '.join(DESTINATIONS)}"),
        "kafka",
        f"Either {' or '.join(DESTINATIONS)}. The other relay keys apply only to RabbitMQ. With RabbitMQ, "
        "you can omit the kafka and connect sections.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """The section `watch.disk`. `size` is in bytes, or None if unknown."""

    size: int | None = key(types.DISK_SIZE, "unknown",
        "Size of the server's disk, such as 200GB. Free space is this size minus the databases and the WAL.")
    free_from: str = key(types.DISK_PATH, "unknown",
        "Absolute path on the WAL's disk at which to measure free space. If set, watch.disk.size is "
        "ignored. Works only on the database host.")


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchSection:
    """The section `watch`. `heartbeat_interval` is None if the file sets it to `off`."""

    heartbeat_interval: timedelta | None = key(types.HEARTBEAT_INTERVAL, "10s",
        "Interval of the heartbeats that `outboxctl watch` sends, from 1s to 1h. If set to off, the "
        "connector sends its own heartbeats.")
    roles: tuple[str, ...] = key(types.IDENTIFIERS, "",
        "Roles that run `outboxctl watch` and `status`. `apply` creates them if they are missing, and grants "
        "what monitoring needs. If empty, the roles in outbox.writers may send heartbeats.")
    role_password: Secret = key(SECRET, "",
        "Password for the roles in watch.roles that `apply` creates. If `apply` runs as a superuser, it also "
        "updates the password of a role that it created earlier.")
    warn_left: timedelta = key(types.DURATION, "4h", _LEFT,
        inside=("warn", "Warning threshold."), name="seconds_left")
    critical_left: timedelta = key(types.DURATION, "1h", _LEFT,
        inside=("critical", "Critical threshold."), name="seconds_left")
    groups: tuple[str, ...] = key(types.TEXTS, "", "Consumer groups to watch.")
    disk: Disk = key(section(Disk), "", "The disk that holds the WAL.")
# fmt: on


_STANDARD_FORMAT: Final = RecordFormat()
_RELAY: Final = section(_Relay, *(kind for kind in DESTINATIONS.values() if kind is not Kafka))


@dataclass(frozen=True, slots=True, kw_only=True)
class Definition:
    """One pipeline as its definition file describes it."""

    pipeline: str = key(
        types.PIPELINE,
        None,
        "Name of the pipeline. By default, the slot, publication, connector and topic prefix are named after "
        "it. At most 56 characters of a-z, 0-9 and _.",
    )
    source: str  # path of the file, for messages
    postgres: Postgres = key(section(Postgres), None, "The PostgreSQL settings.")
    captured: Outbox | Capture = key(section(Outbox), "", "The outbox table.", name="outbox")
    record: RecordFormat = key(section(RecordFormat), "", "The Kafka record that a row becomes.")
    destination: DestinationSettings = key(
        section(Kafka), None, "The Kafka settings.", name="kafka", unless="relay.url"
    )
    connect: Connect = key(section(Connect), "", "Kafka Connect and the connector.")
    relay: ClassVar[None] = none_if_absent(key(_RELAY, "", "Where `outboxctl relay` publishes."))
    watch: WatchSection = key(section(WatchSection), "", "How the pipeline is watched.")
    shard: CaptureShard | None = None  # set in the definitions that `shards` derives
    observed: bool = False  # derived from live servers, which must not be modified
    unverified_server: bool = False  # observed, and postgres.admin may not lead to the connector's server
    # The options that make outboxctl use this definition, for the commands that it suggests.
    selected_by: tuple[str, ...] = field(default=(), compare=False)

    @property
    def outbox(self) -> Outbox:
        """The outbox. Raises UsageError if there is none; a definition file always describes one."""
        if isinstance(self.captured, Capture):
            raise UsageError("this command needs an outbox", where=f"slot {self.postgres.slot}")
        return self.captured

    @property
    def has_kafka(self) -> bool:
        """Whether the destination is Kafka. Other destinations have no connector and cannot be read back."""
        return isinstance(self.destination, Kafka)

    @property
    def kafka(self) -> Kafka:
        """The Kafka settings. Raises UsageError if the destination is not Kafka."""
        if not isinstance(self.destination, Kafka):
            raise self.needs_kafka("this command", "")
        return self.destination

    def needs_kafka(self, what: str, remedy: str) -> UsageError:
        """Build the error for a command or an option that the destination does not support."""
        problem = f"{what} is for pipelines to Kafka, but relay.destination is {self.destination.name}"
        return UsageError(problem, where=self.source, remedy=remedy)

    @property
    def shards(self) -> tuple[Definition, ...]:
        """One definition per shard, or `(self,)` if this definition is unsharded or is itself a shard."""
        count = self.postgres.shards
        if count == 1 or self.shard is not None:
            return (self,)
        return tuple(self._of_shard(CaptureShard(number, count)) for number in range(1, count + 1))

    @property
    def whole(self) -> Definition:
        """The definition of the pipeline that this shard belongs to, or `self` if this is not a shard."""
        return self if self.shard is None else self._of_shard(None)

    def with_shards(self, count: int) -> Definition:
        """Return a copy of the whole pipeline's definition with `postgres.shards` set to `count`."""
        return replace(self.whole, postgres=replace(self.whole.postgres, shards=count))

    def _of_shard(self, shard: CaptureShard | None) -> Definition:
        def renamed(name: str, separator: str) -> str:
            base = name.removesuffix(separator + self.shard.suffix) if self.shard else name
            return base + separator + shard.suffix if shard else base

        slot = renamed(self.postgres.slot, "_")
        publication = renamed(self.postgres.publication, "_")
        connector = renamed(self.connect.connector, "-")
        prefix = renamed(self.connect.topic_prefix, "-")
        return replace(
            self,
            shard=shard,
            postgres=replace(self.postgres, slot=slot, publication=publication),
            connect=replace(self.connect, connector=connector, topic_prefix=prefix),
        )

    def about(self, text: str) -> str:
        """Prefix a message with the shard's name, if this definition describes a shard."""
        return f"{self.shard}: {text}" if self.shard else text

    @property
    def ownership(self) -> Ownership:
        """Which parts of the pipeline outboxctl creates and manages."""
        if isinstance(self.captured, Capture):
            return Ownership(self.captured, our_connector=False, our_table=False, our_format=False)
        our_table = self.captured.columns is None
        our_format = our_table and self.record == _STANDARD_FORMAT
        return Ownership(Capture.OUTBOX, not self.connect.adopted, our_table, our_format)

    @property
    def keeps_history(self) -> bool:
        """Whether the relay moves published rows to the history table instead of deleting them.

        Always True for an adopted outbox, where `outbox.rows: deleted` is the default and means only that the
        application may delete rows.
        """
        adopted = not (self.ownership.our_table and self.ownership.our_connector)
        return self.outbox.rows is RowPolicy.KEPT or adopted

    @property
    def heartbeat_table(self) -> TableName:
        """The table whose rows advance an idle slot (heartbeats) and prove delivery (canaries)."""
        return TableName(self.outbox.table.schema, self.outbox.table.name + HEARTBEAT_SUFFIX)

    @property
    def heartbeat_shard(self) -> str:
        """The value of the heartbeat table's `shard` column for this connector, such as `1of4`."""
        return (self.shard or CaptureShard(1, 1)).suffix

    @property
    def heartbeat_topic(self) -> str:
        """The topic in which the heartbeats arrive. `adopt` moves it away from the event topics."""
        return (
            self.connect.config.get(f"transforms.{HEARTBEAT_ROUTER}.replacement")
            or self.heartbeat_table_topic
        )

    @property
    def heartbeat_table_topic(self) -> str:
        """Debezium's topic for the heartbeat table. It replaces characters that Kafka does not allow."""
        return re.sub(r"[^A-Za-z0-9._-]", "_", f"{self.connect.topic_prefix}.{self.heartbeat_table}")
