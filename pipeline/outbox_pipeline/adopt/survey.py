"""Read an existing connector with its table, publication, slot, topics and newest records."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from outbox_connectors.connector.config_view import CapturedTable, View
from outbox_connectors.connector.record_format import COLUMN_OPTIONS
from outbox_connectors.connector.versions import ASSUMED, Version, topic_prefix
from outbox_connectors.connector.wire_form import topic_template
from outbox_connectors.definition import CaptureShard, Kafka, TableName
from outbox_connectors.errors import Refused, UsageError
from outbox_connectors.shared.text.masking import holds_reference, is_secret
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.database_checks import routed_table
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topic_reader import Arrival, Reader, topic_pattern
from outbox_pipeline.servers.kafka.topics import TopicState
from outbox_pipeline.servers.postgres import catalog, delete_trigger, outbox_shape, server_major, trust
from outbox_pipeline.servers.postgres.catalog import Publication
from outbox_pipeline.switching import record_sample

ANY_TOPIC: Final = "{aggregate_type}"
_DEBEZIUM_DEFAULTS: Final = {
    "database.port": "5432",
    "slot.name": "debezium",
    "publication.name": "dbz_publication",
    "table.include.list": ".*",
}
_REQUIRED: Final = ("database.hostname", "database.dbname", "database.user", "topic.prefix")
# Commands need the actual values of these properties, so any `${...}` reference in them must be resolved.
_RESOLVED: Final = (*_REQUIRED[1:], "slot.name", "publication.name", "table.include.list")


@dataclass(frozen=True, slots=True)
class ExistingConnector:
    """The configuration of an existing connector.

    `stored` is the configuration exactly as Kafka Connect holds it. `config` is the effective
    configuration: Debezium's defaults are filled in, and `${...}` references are replaced with values
    supplied by the user.
    """

    name: str
    stored: Mapping[str, str] = field(repr=False)
    config: Mapping[str, str] = field(repr=False)

    @property
    def view(self) -> View:
        return View(self.config)

    @property
    def uses_pgoutput(self) -> bool:
        """Whether the connector uses pgoutput, and thus a publication. Debezium's default is decoderbufs."""
        return self.view.get("plugin.name") == "pgoutput"

    @property
    def topic(self) -> str:
        """The template for the connector's topic names, such as `outbox.event.{aggregate_type}`.

        If the settings of Debezium's Event Router are not enough to determine the topic names, the value is
        ANY_TOPIC.
        """
        return topic_template(self.view, self.view.routers[0]) or ANY_TOPIC

    @property
    def columns(self) -> dict[str, str]:
        """The table columns that the connector's Event Router reads, keyed by the contract's names."""
        return {name: self.option(option) or default for name, (option, default) in COLUMN_OPTIONS.items()}

    def option(self, name: str) -> str:
        return self.view.get(f"transforms.{self.view.routers[0]}.{name}")


@dataclass(frozen=True, slots=True)
class Survey:
    """The state of an existing pipeline, as read from PostgreSQL, Kafka Connect and Kafka."""

    connector: ExistingConnector
    debezium: Version | None
    postgres_major: int
    table_name: TableName
    table: CapturedTable
    untrusted_owner: str  # the table's owner, unless it is trusted anyway
    captured: Sequence[TableName]
    publication: Publication | None
    failover_slot: bool
    used_topics: Sequence[str]  # every topic the connector has written to, if topic tracking is on
    topics: Sequence[TopicState] = ()  # the topics that hold events
    sample: Sequence[Arrival] = ()
    unroutable: Sequence[TableName] = ()  # the captured tables that lack the router's columns
    rows_kept: bool = False  # the table has the trigger of `outbox.rows: kept`


def existing_connector(
    name: str, stored: Mapping[str, str], resolved: Mapping[str, str]
) -> ExistingConnector:
    """Check that a connector can be adopted, and return it as an ExistingConnector. No I/O.

    `resolved` supplies the values of properties that contain `${...}` references. Raises UsageError if a
    required value is missing, or if a value is given for a secret or for a property without a reference.
    Raises Refused if the connector is not supported.
    """
    where = f"connector {name}"
    stored = {key: value for key, value in stored.items() if key != "name"}
    for key in resolved:
        if is_secret(key) or not holds_reference(stored.get(key, "")):
            problem = f"--resolve {key}: only non-secret properties with a ${{...}} reference can be resolved"
            raise UsageError(problem, where=where, remedy="leave it out")
    found = with_defaults(name, stored, resolved)
    for problem in _obstacles(found.view):
        remedy = "the status, watch, doctor, slots and connectors commands support any PostgreSQL connector"
        raise Refused(f"has no outbox that can be adopted: {problem}", where=where, remedy=remedy)
    router = f"transforms.{found.view.routers[0]}."
    if unknown := [key for key in found.view.references if key in _RESOLVED or key.startswith(router)]:
        options = [word for key in unknown for word in ("--resolve", f"{key}=VALUE")]
        raise UsageError(
            "some properties contain ${...} references that only the Connect worker can resolve",
            where=where,
            remedy=f"provide their values: {outboxctl('adopt {}', options)}",
        )
    return found


def with_defaults(name: str, stored: Mapping[str, str], resolved: Mapping[str, str]) -> ExistingConnector:
    """Return a connector with Debezium's defaults and the `resolved` references filled in."""
    prefix = {"topic.prefix": topic_prefix(stored)}
    return ExistingConnector(name, stored, {**_DEBEZIUM_DEFAULTS, **prefix, **stored, **resolved})


def _obstacles(view: View) -> Iterator[str]:
    if not view.get("connector.class").endswith("PostgresConnector"):
        yield "it is not Debezium's connector for PostgreSQL"
    slot = view.get("slot.name")
    shard = CaptureShard.named(slot, slot.rpartition("_")[0])
    if shard and view.get("topic.prefix").endswith(f"-{shard.suffix}"):
        yield f"it is {shard} of a pipeline, and needs that pipeline's definition file"
    if len(view.routers) != 1:
        yield f"it has {len(view.routers)} Event Routers instead of one"
    yield from (f"{key} is missing" for key in _REQUIRED if not view.config.get(key))


def read(
    conn: Connection, client: ConnectClient | None, connector: ExistingConnector, table: str | None = None
) -> Survey:
    """Survey an existing connector by querying PostgreSQL's catalogs and Kafka Connect.

    `table` selects the outbox if the connector captures several. Raises Refused unless exactly one outbox
    matches, and Unreachable if a server does not respond. Without a `client`, the connector is assumed to
    have the oldest Debezium version that `apply` supports.
    """
    config = connector.config
    captured = routed_table.list_captured_by(conn, config)
    needed = set(connector.columns.values())
    outboxes = [name for name in captured if outbox_shape.read_columns(conn, name).keys() >= needed]
    name = _outbox_among(conn, connector, outboxes, table)
    described = routed_table.describe(conn, name, config) or CapturedTable(())
    slot = catalog.read_slot(conn, config["slot.name"])
    return Survey(
        connector=connector,
        debezium=client.debezium_version() if client else ASSUMED,
        postgres_major=server_major(conn),
        table_name=name,
        table=replace(described, columns=tuple(outbox_shape.read_columns(conn, name).values())),
        untrusted_owner=read_untrusted_owner(conn, name),
        captured=captured,
        publication=catalog.read_publication(conn, config["publication.name"]),
        failover_slot=slot is not None and bool(slot.failover),
        used_topics=client.used_topics(connector.name) if client else (),
        unroutable=[other for other in captured if other not in outboxes],
        rows_kept=delete_trigger.is_enabled(conn, name),
    )


def read_untrusted_owner(conn: Connection, table: TableName) -> str:
    """Return the table's owner, or "" if the owner is already trusted."""
    quoted = outbox_shape.OutboxShape(table).places()["table"].as_string(conn)
    return next((one.owner for one in trust.find_untrusted(conn, [quoted]) if not one.what), "")


def _outbox_among(
    conn: Connection, connector: ExistingConnector, outboxes: Sequence[TableName], chosen: str | None
) -> TableName:
    needed, where = connector.columns.values(), f"connector {connector.name}"
    found = [table for table in outboxes if chosen in (None, str(table), table.name)]
    if not found:
        raise Refused(
            f"it captures no table {f'{chosen} ' if chosen else ''}with the columns {', '.join(needed)}",
            where=where,
            remedy=f"check its table.include.list, and that it connects to {conn.info.host}:{conn.info.port}",
        )
    if len(found) > 1:
        problem = f"it captures several outboxes: {', '.join(map(str, found))}"
        adopt = outboxctl("adopt --connector {} --table SCHEMA.TABLE", connector.name)
        raise Refused(problem, where=where, remedy=f"choose one: {adopt}")
    return found[0]


def add_topics_from_kafka(survey: Survey, kafka: Kafka) -> Survey:
    """Look up the connector's event topics in Kafka, and sample their newest records.

    Raises Unreachable if Kafka does not respond.
    """
    template, prefix = survey.connector.topic, survey.connector.config["topic.prefix"]
    with Reader(kafka) as reader:
        names = reader.list_topics(topic_pattern(template))
    if survey.used_topics or template == ANY_TOPIC:
        names = [name for name in names if name in survey.used_topics]
    no_events = {f"{prefix}.{name}" for name in ("message", "transaction", *survey.captured)}
    names = [name for name in names if name not in no_events and not name.startswith("__")]
    if not names:
        return survey
    found = [state for state in topics.inspect(kafka, names).values() if state is not None]
    return replace(survey, topics=found, sample=record_sample.read_newest(kafka, names))
