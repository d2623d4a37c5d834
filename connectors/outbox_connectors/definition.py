"""The definition of one pipeline: the content of `outbox.yaml`, validated and with every default filled in.

Nothing here reads files or the environment (`loading` does), so tests can construct a `Definition` directly.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from enum import StrEnum
from typing import ClassVar, Final, Self, get_args

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.masking import Secret

MAX_SHARDS: Final = 64
HEARTBEAT_SUFFIX: Final = "_heartbeat"


@dataclass(frozen=True, slots=True)
class TableName:
    """A table with its schema, both as PostgreSQL stores them (no quoting applied)."""

    schema: str
    name: str

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}"


class Payload(StrEnum):
    """The type of the payload column, which decides the value converter."""

    JSONB = "jsonb"
    BYTEA = "bytea"


class Partitioning(StrEnum):
    """How the outbox table is partitioned."""

    NONE = "none"
    DAILY = "daily"


@dataclass(frozen=True, slots=True)
class ConnectorLogin:
    """How Kafka Connect connects to the database, and as which role."""

    host: str
    port: int
    database: str
    user: str
    password: str  # what Connect stores: a `${provider:...}` reference, resolved on the worker
    role_password: Secret  # used once, to create the role; empty: the role must exist already
    sslmode: str
    ssl: Mapping[str, str]  # database.sslrootcert and similar properties, paths on the Connect worker


@dataclass(frozen=True, slots=True)
class Postgres:
    """The database side of the pipeline."""

    admin: Secret  # libpq conninfo; empty: libpq's own PG* environment
    database: str
    login: ConnectorLogin | None  # None: there is no connector, because the destination is not Kafka
    slot: str
    publication: str
    failover: bool  # the configured value; has an effect on PostgreSQL 17 and later
    restrict_messages: bool  # revoke pg_logical_emit_message from PUBLIC
    shards: int = 1

    @property
    def connector(self) -> ConnectorLogin:
        """The connector's login. Raises UsageError if the pipeline has no connector."""
        if self.login is None:
            raise UsageError("this pipeline has no connector", remedy="outboxctl relay publishes its events")
        return self.login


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
        """The suffix of this shard's object names, such as `1of4`.

        It includes the shard count because old and new shards coexist during a reshard.
        """
        return f"{self.number}of{self.count}"

    @classmethod
    def named(cls, name: str, base: str) -> Self | None:
        """Parse a slot or publication name and return the shard that it belongs to.

        With the `base` "shop", the name `shop_1of4` is shard 1 of 4, and `shop` itself is shard 1 of 1.
        Returns None for a name that fits neither form.
        """
        if name == base:
            return cls(1, 1)
        match = re.fullmatch(rf"{re.escape(base)}_([1-9]\d?)of([1-9]\d?)", name)
        found = match and cls(int(match[1]), int(match[2]))
        return found if found and max(2, found.number) <= found.count <= MAX_SHARDS else None


@dataclass(frozen=True, slots=True)
class OutboxColumns:
    """The section `outbox.columns`: what each standard column is called in an existing outbox table.

    For example, `event_type="type"` means that the event type is in the column `type`. Names are unquoted. If
    a field is empty, the column with the standard name is used, provided that the table has one.
    """

    id: str = ""
    aggregate_type: str = ""
    aggregate_id: str = ""
    event_type: str = ""
    event_version: str = ""
    payload: str = ""
    occurred_at: str = ""
    position: str = ""
    traceparent: str = ""
    correlation_id: str = ""
    causation_id: str = ""
    headers: str = ""


@dataclass(frozen=True, slots=True)
class Outbox:
    """The settings of the outbox table. `columns` is None if the table has the standard columns."""

    table: TableName
    writers: tuple[str, ...]
    payload: Payload
    partition: Partitioning
    keep: timedelta
    columns: OutboxColumns | None = None
    owner: str = ""  # a role that is trusted to own the table and its triggers
    add_position: bool = False  # apply adds the column `position` to a table that it did not create
    add_constraints: bool = False  # apply adds CHECK constraints to such a table

    def column(self, name: str) -> str:
        """Map a standard column name, such as `aggregate_id`, to the actual column name in this table."""
        return (getattr(self.columns, name) if self.columns else "") or name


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


@dataclass(frozen=True, slots=True)
class RecordFormat:
    """The format of the Kafka records built from outbox rows. The defaults give the standard format."""

    key: Encoding = Encoding.PLAIN
    value: Encoding = Encoding.PLAIN
    expand_json: bool = False
    envelope: tuple[Placement, ...] = ()
    headers: tuple[Placement, ...] | None = None  # after `id`; None: those of the contract
    context_headers: bool = False
    timestamp: str = ""  # the column that becomes the record's timestamp
    tombstone_on_empty: bool = False


@dataclass(frozen=True, slots=True)
class TopicSpec:
    """The desired state of a topic. `config` holds topic properties under Kafka's names."""

    name: str
    partitions: int
    replication_factor: int
    config: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Kafka:
    """A pipeline's Kafka settings. `client` is passed to librdkafka unchanged and may contain secrets."""

    name: ClassVar[str] = "kafka"
    title: ClassVar[str] = "Kafka"

    client: Mapping[str, str] = field(repr=False)
    topic: str  # template with {aggregate_type}
    defaults: TopicSpec  # name is the template
    aggregates: Mapping[str, TopicSpec]  # by aggregate type, defaults already applied
    only_aggregates: bool = False  # ignore topics that match the template but are not in `aggregates`

    def topic_of(self, aggregate_type: str) -> str:
        """Return the name of the topic for events of this aggregate type."""
        return self.topic.replace("{aggregate_type}", aggregate_type)


@dataclass(frozen=True, slots=True)
class ConnectAuth:
    """How to authenticate to Kafka Connect's REST API. If all fields are empty, no authentication is used."""

    user: str = ""
    password: Secret = Secret("")
    bearer: Secret = Secret("")
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""


class ManagedBy(StrEnum):
    """The tool that registers the connector with Kafka Connect: outboxctl or an external operator."""

    OUTBOXCTL = "outboxctl"
    OPERATOR = "operator"


@dataclass(frozen=True, slots=True)
class KeptProperty:
    """A connector property that must keep its original form when the connector is updated.

    When `outboxctl adopt` takes over an existing connector, it lists these properties in the definition
    under `connect.keep`. `stored` describes the original form, and is one of:

    - `absent`: the property is not set.
    - `secret`: the value is a plaintext secret, which is not copied into the definition.
    - A reference such as `${env:DB_HOST}`, which the Connect worker resolves.
    """

    stored: str  # `absent`, `secret` or a `${provider:...}` reference
    value: str | None = None  # the effective value, if the definition provides one


@dataclass(frozen=True, slots=True)
class Connect:
    """A pipeline's Kafka Connect settings, such as the URL, connector name and property overrides."""

    url: str  # may carry a path prefix
    connector: str  # the connector's name
    auth: ConnectAuth
    config: Mapping[str, str]  # overrides; they win over every property of the profile
    adopted: bool = False  # the connector existed before; the profile's properties are not added to it
    keep: Mapping[str, KeptProperty] = field(default_factory=dict)
    managed_by: ManagedBy = ManagedBy.OUTBOXCTL
    exactly_once: bool = False  # records and offsets are written in one Kafka transaction


@dataclass(frozen=True, slots=True)
class RabbitMQ:
    """The broker and the exchange to which the relay publishes instead of Kafka."""

    name: ClassVar[str] = "rabbitmq"
    title: ClassVar[str] = "RabbitMQ"

    host: str
    port: int
    virtual_host: str
    user: str  # empty: the client certificate names the user
    password: Secret  # or a reference to it
    tls: bool
    ca_file: str
    cert_file: str
    key_file: str
    exchange: str
    exchange_type: str
    routing_key: str  # a template
    declare: bool
    management_url: str
    queues: tuple[str, ...] = ()  # must exist and be bound to the exchange

    def __str__(self) -> str:
        return f"RabbitMQ at {self.host}:{self.port}"


# `name` is the value of `relay.destination`, and the name of the module in `outbox_pipeline.destinations`.
DestinationSettings = Kafka | RabbitMQ
DESTINATIONS: Final[Mapping[str, type[DestinationSettings]]] = {
    kind.name: kind for kind in get_args(DestinationSettings)
}


@dataclass(frozen=True, slots=True)
class WatchedWebhooks:
    """The settings for monitoring the webhook endpoints of an inbox. An empty `inbox` disables monitoring."""

    inbox: str
    dsn: Secret  # empty: the outbox's database, as the administrator
    max_wait: timedelta


@dataclass(frozen=True, slots=True)
class WatchSection:
    """A pipeline's monitoring settings.

    `ticker` is the interval between the ticks that `outboxctl watch` sends. It is None if the connector uses
    Debezium's own heartbeats instead.
    """

    ticker: timedelta | None
    # The roles that run the watch, besides the administrator. If empty, the outbox's writers may send ticks.
    roles: tuple[str, ...]
    role_password: Secret  # for those of `roles` that `apply` creates
    warn_left: timedelta
    critical_left: timedelta
    groups: tuple[str, ...]
    webhooks: WatchedWebhooks
    disk_free_from: str  # "unknown", a path, or a size in bytes as text
    reconcile: bool  # `watch` and `status` compare every row with Kafka


class Capture(StrEnum):
    """What is known to flow through the slot. Only an outbox is provisioned, proven and recovered."""

    OUTBOX = "outbox"
    TABLES = "tables"  # whatever a Debezium connector captures; `Definition.outbox` means nothing
    UNKNOWN = "unknown"  # nothing is known but the slot's name; `connect` and `kafka` mean nothing either


@dataclass(frozen=True, slots=True)
class Ownership:
    """Which parts of a pipeline are ours, according to its definition.

    What is not ours keeps its settings and is never removed. Whether the live connector is the one that the
    definition describes is decided in `connector.ownership`.
    """

    capture: Capture
    our_connector: bool  # `apply` makes it from the profile, with its publication and topics
    our_table: bool  # `apply` makes it, with the standard columns
    our_format: bool  # rows and records are those of the contract

    @property
    def has_outbox(self) -> bool:
        """Whether there is an outbox at all."""
        return self.capture is Capture.OUTBOX

    @property
    def all_ours(self) -> bool:
        """Whether connector, table and format are all ours."""
        return self.our_connector and self.our_format


_STANDARD_FORMAT: Final = RecordFormat()


@dataclass(frozen=True, slots=True)
class Definition:
    """One pipeline as its definition file describes it."""

    pipeline: str
    topic_prefix: str  # Debezium's topic.prefix; offsets are keyed by it
    source: str  # path of the file, for messages
    postgres: Postgres
    outbox: Outbox
    destination: DestinationSettings
    connect: Connect
    watch: WatchSection
    record: RecordFormat = _STANDARD_FORMAT
    shard: CaptureShard | None = None  # set in the definitions that `shards` derives
    capture: Capture = Capture.OUTBOX  # a definition file always describes an outbox
    observed: bool = False  # derived from live servers: nothing may be written there on its behalf
    # The options that make outboxctl use this definition, for the commands that it suggests.
    selected_by: tuple[str, ...] = field(default=(), compare=False)

    @property
    def has_kafka(self) -> bool:
        """Whether the destination is Kafka. Any other one has no connector, and cannot be read back."""
        return isinstance(self.destination, Kafka)

    @property
    def kafka(self) -> Kafka:
        """The Kafka settings. Raises UsageError if the destination is another one."""
        if not isinstance(self.destination, Kafka):
            raise self.needs_kafka("this command", "")
        return self.destination

    def needs_kafka(self, what: str, remedy: str) -> UsageError:
        """Build the error for a command or an option that the destination does not support."""
        problem = f"{what} is for pipelines to Kafka, but relay.destination is {self.destination.name}"
        return UsageError(problem, where=self.source, remedy=remedy)

    @property
    def shards(self) -> tuple[Definition, ...]:
        """One definition per shard, each with its own slot, publication and connector.

        A definition that is unsharded, or that already describes a single shard, returns `(self,)`.
        """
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

        slot, publication = renamed(self.postgres.slot, "_"), renamed(self.postgres.publication, "_")
        return replace(
            self,
            shard=shard,
            topic_prefix=renamed(self.topic_prefix, "-"),
            postgres=replace(self.postgres, slot=slot, publication=publication),
            connect=replace(self.connect, connector=renamed(self.connect.connector, "-")),
        )

    def about(self, text: str) -> str:
        """Prefix a message with the shard's name, if this definition describes a shard."""
        return f"{self.shard}: {text}" if self.shard else text

    @property
    def capture_name(self) -> str:
        """The pipeline's name, followed by a suffix such as `-1of4` if this definition describes a shard."""
        return f"{self.pipeline}-{self.shard.suffix}" if self.shard else self.pipeline

    @property
    def ownership(self) -> Ownership:
        """Which parts of the pipeline are ours."""
        our_table = self.capture is Capture.OUTBOX and self.outbox.columns is None
        our_format = our_table and self.record == _STANDARD_FORMAT
        return Ownership(self.capture, not self.connect.adopted, our_table, our_format)

    @property
    def heartbeat_table(self) -> TableName:
        """The table whose rows advance an idle slot (ticks) and prove delivery (canaries)."""
        return TableName(self.outbox.table.schema, self.outbox.table.name + HEARTBEAT_SUFFIX)

    @property
    def heartbeat_shard(self) -> str:
        """The heartbeat table's column `shard` in the rows for this connector, such as `1of4`."""
        return (self.shard or CaptureShard(1, 1)).suffix

    @property
    def heartbeat_topic(self) -> str:
        """The topic of the heartbeat table's rows. Debezium replaces what Kafka does not allow in a name."""
        return re.sub(r"[^A-Za-z0-9._-]", "_", f"{self.topic_prefix}.{self.heartbeat_table}")
