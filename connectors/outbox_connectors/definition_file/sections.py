"""Build a `Definition` from a parsed YAML file, and check the rules that span several keys."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import SplitResult, parse_qs, unquote, urlsplit

from outbox_connectors import value_types
from outbox_connectors.definition import (
    DESTINATIONS,
    Connect,
    ConnectorLogin,
    Definition,
    DestinationSettings,
    Encoding,
    Kafka,
    ManagedBy,
    Outbox,
    OutboxColumns,
    Postgres,
    RabbitMQ,
    RecordFormat,
    RowPolicy,
    TopicSpec,
    WatchSection,
)
from outbox_connectors.definition_file.nodes import Members, Section
from outbox_connectors.definition_file.preserved_properties import ABSENT, SECRET
from outbox_connectors.record import MAX_HEADER_COLUMNS
from outbox_connectors.shared import secret_reference
from outbox_connectors.shared.kafka import kafka_refusals
from outbox_connectors.shared.text.masking import Secret, holds_reference, refers_to_provider
from outbox_connectors.shared.text.shell import outboxctl

_AMQP_PORTS: Final = {"amqp": 5672, "amqps": 5671}
_AMQP_NAME_BYTES: Final = 255
_NAME_BYTES: Final = 63
_CONNECTION_URI: Final = re.compile(
    r"postgres(?:ql)?://(?:[^/@]*@)?[^/?]*(?:/(?P<path>[^?]*))?(?:\?(?P<query>.*))?"
)
_CONNECTION_PAIR: Final = re.compile(r"\b(\w+)\s*=\s*(?:'((?:\\.|[^'\\])*)'|((?:\\.|[^\s\\])*))")
# An override would give all connectors the same value.
_PER_SHARD: Final = (
    "name",
    "slot.name",
    "publication.name",
    "topic.prefix",
    "heartbeat.action.query",
    "predicates.isOutbox.pattern",
)


def definition_of(tree: Members, source: str) -> Definition:
    """Build the definition. Raises DefinitionError for the first invalid value."""
    root = Section(tree, value_types.section(Definition).keys)
    pipeline = root.value("pipeline")
    postgres = root.section("postgres")
    connect = root.section("connect")
    adopted = connect.value("adopted")
    non_kafka = _other_destination(root.section("relay"))
    login = None if non_kafka else _login(postgres, adopted)

    definition = Definition(
        pipeline=pipeline,
        source=source,
        postgres=postgres.read(Postgres, database=_database(postgres), login=login),
        captured=_outbox(root.section("outbox"), adopted),
        destination=(
            non_kafka or _kafka(root.section("kafka"), adopted or root.section("outbox").has("columns"))
        ),
        connect=_connect(connect),
        watch=_watch(root.section("watch")),
        record=_record(root.section("record")),
    )

    if non_kafka:
        return _without_connector(root, definition)
    if unshardable := unshardable_key(definition):
        problem, remedy = unshardable
        raise postgres.fault("shards", f"is not usable: {problem}", remedy)
    if definition.connect.exactly_once and definition.outbox.rows is RowPolicy.DELETED:
        problem = "requires that outbox rows are kept, because Kafka can lose a committed transaction"
        raise connect.fault("exactly_once", problem, "set outbox.rows: kept, or remove this key")
    return definition


def unshardable_key(definition: Definition) -> tuple[str, str] | None:
    """Return a (problem, remedy) pair if `postgres.shards` cannot be used as set; otherwise None."""
    if definition.postgres.shards == 1:
        return None

    config = definition.connect.config
    last_shard = definition.shards[-1].postgres
    if not definition.ownership.our_connector:
        return "an adopted connector has only one slot", "keep one shard"
    if not definition.connect.has_api:
        return "an external connector is supported with one slot only", "keep one shard"
    if definition.record.context_headers:
        return "record.context_headers would differ between shards", "set it to false, or keep one shard"
    if config.get("snapshot.mode", "no_data") != "no_data":
        return "each shard would take a snapshot of all rows", "remove snapshot.mode from connect.config"

    for key in _PER_SHARD:
        if key in config:
            return f"each shard needs its own {key}", "remove it from connect.config"

    # The last shard has the highest number, so no other has longer names.
    for key, name in (("slot", last_shard.slot), ("publication", last_shard.publication)):
        if len(name.encode()) > _NAME_BYTES:
            return f"the name {name} is longer than {_NAME_BYTES} bytes", f"choose a shorter postgres.{key}"
    return None


def _without_connector(root: Section, definition: Definition) -> Definition:
    """Validate a definition without Kafka, and return it with its Kafka-only settings cleared."""
    if definition.postgres.shards > 1:
        remedy = f"remove it; the relay's stripes are set by {outboxctl('relay --init --stripes')}"
        raise root.section("postgres").fault("shards", "applies only to connectors", remedy)
    if not definition.ownership.our_format:
        problem = (
            f"can publish to {definition.destination.title} only from the standard table that apply creates"
        )
        raise root.fault("relay", problem, "remove outbox.columns and record")

    return replace(
        definition,
        connect=replace(
            definition.connect, config={}, preserve={}, adopted=False, managed_by=ManagedBy.OUTBOXCTL
        ),
        watch=replace(definition.watch, heartbeat_interval=None, groups=()),
    )


def _database(section: Section) -> str:
    """Return the database's name, from `postgres.database` or else `postgres.connector.database`.

    Raises DefinitionError if neither key is set, or if `postgres.admin` specifies another database (except
    `postgres`).
    """
    if not section.value("database") and not section.has("connector"):
        raise section.fault("database", "is missing", "add it")
    database = str(section.value("database") or section.section("connector").value("database"))

    # Sessions always connect to `database`, which would surprise a user who specified a copy of it.
    if _named_database(section.value("admin").value) not in (None, "postgres", database):
        key = "database" if section.value("database") else "connector.database"
        problem = f"specifies a different database than postgres.{key} ({database})"
        raise section.fault("admin", problem, "use the same database in both, or omit it from postgres.admin")
    return database


def _named_database(conninfo: str) -> str | None:
    """Return the dbname of a libpq connection string or URI, or None, without loading libpq."""
    if uri := _CONNECTION_URI.fullmatch(conninfo):
        return parse_qs(uri["query"] or "").get("dbname", [unquote(uri["path"] or "")])[-1] or None

    names = [quoted or plain for key, quoted, plain in _CONNECTION_PAIR.findall(conninfo) if key == "dbname"]
    if not names or not names[-1]:
        return None
    return re.sub(r"\\(.)", r"\1", names[-1])


def with_passfile_in(folder: Path, postgres: Postgres, file_text: str) -> Postgres:
    """Resolve a relative `passfile` in `postgres.admin` against `folder`, and return the updated settings.

    libpq would otherwise look for it in the working directory. A `passfile` that is not written in
    `file_text` has come from a variable, and is left as it is. A connection URI is never changed.
    """

    def anchored(pair: re.Match[str]) -> str:
        written, key = pair[0], pair[1]
        passfile = pair[2] or pair[3]  # with or without quotes
        if key != "passfile" or not passfile or passfile.startswith("/") or written not in file_text:
            return written

        # Undo libpq's backslash escapes, and apply them again to the whole path.
        path = folder.absolute() / re.sub(r"\\(.)", r"\1", passfile)
        return "passfile=" + re.sub(r"([\s'\\])", r"\\\1", str(path))

    if _CONNECTION_URI.fullmatch(postgres.admin.value):
        return postgres
    return replace(postgres, admin=Secret(_CONNECTION_PAIR.sub(anchored, postgres.admin.value)))


def _login(postgres: Section, adopted: bool) -> ConnectorLogin:
    """Build the connector's connection settings from `postgres.connector`.

    A password is required unless there is a client certificate, or the connector is `adopted`.
    """
    if postgres.value("database"):
        raise postgres.fault("database", "applies only to RabbitMQ", "use postgres.connector.database")

    section = postgres.section("connector")
    ssl = section.value("ssl")
    for key in ("database", "user"):
        if holds_reference(section.value(key)):
            raise section.fault(
                key,
                "is a reference that only Kafka Connect resolves, but outboxctl needs the actual name",
                f"specify the name itself or a local environment variable, as in {key}: "
                f"${{OUTBOX_{key.upper()}}}",
            )

    password = section.value("password", required=not (ssl.sslcert or adopted))
    return section.read(ConnectorLogin, password=password)


def _outbox(section: Section, adopted: bool) -> Outbox:
    """Build the settings of the section `outbox`. `adopted` is the value of `connect.adopted`.

    `columns` is None in the result if the file's `outbox.columns` is absent or names no column.
    """
    outbox = section.read(Outbox)
    if outbox.columns == OutboxColumns():
        outbox = replace(outbox, columns=None)

    # Applications may delete rows from an existing table, and the trigger would fail their transactions.
    if not section.has("rows") and (adopted or outbox.columns is not None):
        outbox = replace(outbox, rows=RowPolicy.DELETED)

    names = outbox.header_columns
    if names and outbox.columns is not None:
        problem = "applies only to a table that apply creates"
        raise section.fault("header_columns", problem, "list the columns of your table in record.headers")
    if len(names) > MAX_HEADER_COLUMNS:
        problem = f"has {len(names)} names, the limit is {MAX_HEADER_COLUMNS}"
        raise section.fault("header_columns", problem, "use headers= for values that you do not filter on")
    for name in names:
        if names.count(name) > 1:
            raise section.fault("header_columns", f"has {name} twice", "remove one")
    return outbox


def _record(section: Section) -> RecordFormat:
    record_format = section.read(RecordFormat)
    if record_format.value is Encoding.PLAIN and (record_format.envelope or record_format.expand_json):
        problem = "produces a structured value, which the plain encoding cannot write"
        raise section.fault(
            "envelope" if record_format.envelope else "expand_json", problem, "set record.value: json"
        )
    return record_format


def _kafka(section: Section, may_have_one_topic: bool) -> Kafka:
    """Build the settings of the section `kafka`, with a topic for each aggregate type that it lists.

    With `may_have_one_topic`, `kafka.topic` may lack the placeholder for the aggregate type, so that all
    events go to the same topic.
    """
    client = section.value("client")
    if not client.get("bootstrap.servers"):
        raise section.fault("client", "has no bootstrap.servers", 'add bootstrap.servers: "host:9092"')
    if (refusal := kafka_refusals.find_problem(client)) is not None:
        raise section.key_fault("client", refusal.where, refusal.problem, refusal.remedy)
    _check_sizes(section, "client", "batch.size", "message.max.bytes")

    template = section.value("topic")
    one_topic = value_types.TOPIC_PLACEHOLDER not in template
    if one_topic and not (may_have_one_topic and template):
        problem = f"is not usable: {section.shown('topic', template)}"
        raise section.fault("topic", problem, f"it must contain {value_types.TOPIC_PLACEHOLDER}")

    defaults = section.section("defaults").read(TopicSpec, name=template)
    _check_sizes(section.section("defaults"), "config", "max.message.bytes")
    aggregates: dict[str, TopicSpec] = {}
    type_by_collision_key: dict[str, str] = {}
    for name, part in section.sections("aggregates").items():
        if remedy := value_types.check_aggregate_type(name):
            raise section.key_fault("aggregates", name, "is not usable as an aggregate type", remedy)

        topic = template.replace(value_types.TOPIC_PLACEHOLDER, name)
        # Kafka rejects a topic whose name differs from an existing one only in dots and underscores.
        twin = type_by_collision_key.setdefault(topic.replace(".", "_"), name)
        if twin != name and not one_topic:
            problem = f"and {twin} map to topic names that Kafka cannot tell apart"
            raise section.key_fault("aggregates", name, problem, "use either '.' or '_' in both")

        _check_sizes(part, "config", "max.message.bytes")
        aggregates[name] = part.read(
            TopicSpec, name=topic, config={**defaults.config, **part.value("config")}
        )

    if section.value("only_aggregates") and not aggregates:
        raise section.fault(
            "only_aggregates", "would exclude all topics", "list the types in kafka.aggregates"
        )
    return section.read(Kafka, defaults=defaults, aggregates=aggregates)


def _check_sizes(section: Section, key: str, *names: str) -> None:
    """Raise DefinitionError if one of these properties in the mapping `key` is not a whole number.

    The relay uses these values in calculations. librdkafka would accept "1e6", but read it as 1.
    """
    properties = section.value(key)
    for name in names:
        if name in properties and not properties[name].strip().isdecimal():
            raise section.key_fault(
                key, name, "is not a whole number", "specify it in bytes, such as 1000000"
            )


def _connect(section: Section) -> Connect:
    """Build the settings of the section `connect`, and check its passwords, `auth` and `preserve`."""
    connect = section.read(Connect)
    for key in ("database.password", "database.sslpassword"):
        if connect.config.get(key) and not refers_to_provider(connect.config[key]):
            problem = "would be readable through Connect's REST API"
            raise section.key_fault("config", key, problem, "let Connect resolve it: ${env:VARIABLE}")

    auth = connect.auth
    fault = section.section("auth").fault
    if auth.bearer and auth.user:
        raise fault("bearer", "and user are both given", "keep one")
    if bool(auth.user) != bool(auth.password):
        raise fault("user" if auth.user else "password", "cannot be used alone", "set both user and password")
    if auth.key_file and not auth.cert_file:
        raise fault("key_file", "cannot be used alone", "set cert_file too")

    if connect.preserve and not connect.adopted:
        raise section.fault("preserve", "applies only to an adopted connector", "remove it")
    for key, preserved in connect.preserve.items():
        if preserved.stored not in (ABSENT, SECRET) and not holds_reference(preserved.stored):
            remedy = f"use {ABSENT}, {SECRET} or a ${{provider:...}} reference"
            raise section.key_fault("preserve", key, "cannot be understood", remedy)
    return connect


def _watch(section: Section) -> WatchSection:
    watch = section.read(WatchSection)
    if watch.critical_left > watch.warn_left:
        problem = "is longer than watch.warn.seconds_left"
        remedy = "make it shorter, so that the warning comes first"
        raise section.section("critical").fault("seconds_left", problem, remedy)
    return watch


def _other_destination(section: Section) -> DestinationSettings | None:
    """Return the settings from the section `relay`, or None if the destination is Kafka."""
    if not section.has("destination") and any(map(section.has, section.keys)):
        raise section.fault("destination", "is missing", "add destination: rabbitmq")

    kind = DESTINATIONS[section.value("destination")]
    if kind is Kafka:
        return None
    return _rabbitmq(section) if kind is RabbitMQ else section.read(kind)


def _rabbitmq(section: Section) -> RabbitMQ:
    """Build RabbitMQ's settings from the section `relay`. `password` overrides the password in `url`."""
    url = _amqp_url(section)
    rabbitmq = section.read(
        RabbitMQ,
        host=url.hostname or "",
        port=url.port or _AMQP_PORTS[url.scheme],
        virtual_host=unquote(url.path[1:]) or "/",
        user=unquote(url.username or ""),
        password=section.value("password") or Secret(unquote(url.password or "")),
        tls=url.scheme == "amqps",
    )

    if any(len(name.encode()) > _AMQP_NAME_BYTES for name in rabbitmq.queues):
        raise section.fault("queues", "has a name that is too long", f"AMQP allows {_AMQP_NAME_BYTES} bytes")
    _check_amqp_login(section, rabbitmq)
    _check_management(section, rabbitmq)
    return rabbitmq


def _amqp_url(section: Section) -> SplitResult:
    """Parse `relay.url`. Error messages omit the URL because it may contain a password."""
    text: str = section.value("url")
    try:
        url = urlsplit(text)
        host = (url.hostname or "").encode("idna")
        if re.fullmatch(value_types.AMQP_URL_PATTERN, text) and host and url.port != 0:
            return url
    except ValueError:
        pass
    remedy = "use amqp://user@host:5672/vhost or amqps://user@host/vhost, without a query string"
    raise section.fault("url", "is not usable" if text else "is missing", remedy)


def _check_amqp_login(section: Section, rabbitmq: RabbitMQ) -> None:
    """Raise DefinitionError unless the user, the password and the certificates are a valid combination."""
    password = rabbitmq.password.value
    if not rabbitmq.user and (password or not rabbitmq.cert_file):
        raise section.fault("url", "has no user name", "use amqp://user@host, or log in with cert_file alone")
    if refers_to_provider(password) and not secret_reference.REFERENCE.fullmatch(password):
        raise section.fault("password", "cannot be resolved", f"use {secret_reference.FORMS}")
    if rabbitmq.key_file and not rabbitmq.cert_file:
        raise section.fault("key_file", "cannot be used alone", "set cert_file too")
    if not rabbitmq.tls and (rabbitmq.ca_file or rabbitmq.cert_file):
        raise section.fault("url", "does not use TLS, although certificates are set", "use amqps://")


def _check_management(section: Section, rabbitmq: RabbitMQ) -> None:
    url = rabbitmq.management_url
    if url and ("@" in url or value_types.check_base_url(url)):
        raise section.fault(
            "management_url", "is not usable", "use the form http://host:15672, without credentials"
        )
    if url and not rabbitmq.user:
        raise section.fault(
            "management_url", "needs credentials", "put a user name in url, and set a password"
        )
