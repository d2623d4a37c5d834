"""Build a `Definition` from a parsed YAML file, and check the rules that span several keys."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from outbox_connectors import value_types
from outbox_connectors.definition import (
    Connect,
    ConnectAuth,
    ConnectorLogin,
    Definition,
    Encoding,
    Kafka,
    KeptProperty,
    ManagedBy,
    Outbox,
    OutboxColumns,
    Partitioning,
    Payload,
    Placement,
    Postgres,
    RecordFormat,
    TableName,
    TopicSpec,
    WatchedWebhooks,
    WatchSection,
)
from outbox_connectors.definition_file import shard_limits
from outbox_connectors.definition_file.kept_properties import ABSENT, SECRET
from outbox_connectors.definition_file.keys import SECTIONS
from outbox_connectors.definition_file.nodes import Members, Section
from outbox_connectors.definition_file.relay_section import other_destination
from outbox_connectors.shared.clients import kafka_refusals
from outbox_connectors.shared.text import quantities
from outbox_connectors.shared.text.masking import holds_reference, refers_to_provider


def definition_of(tree: Members, source: str) -> Definition:
    """Build the definition. Raises DefinitionError for the first invalid value."""
    root = Section(tree, "")
    pipeline = root.text("pipeline")
    postgres = root.section("postgres")
    connect = root.section("connect")
    prefix = connect.text("topic_prefix", pipeline=pipeline)
    adopted = connect.flag("adopted")
    other = other_destination(root.section("relay"))
    login = None if other else _login(_connector_section(postgres), adopted)
    definition = Definition(
        pipeline=pipeline,
        topic_prefix=prefix,
        source=source,
        postgres=_postgres(postgres, pipeline, login),
        outbox=_outbox(root.section("outbox")),
        destination=other or _kafka(root.section("kafka"), adopted or root.section("outbox").has("columns")),
        connect=_connect(connect, pipeline),
        watch=_watch(root.section("watch")),
        record=_record(root.section("record")),
    )
    if other:
        return _without_connector(root, definition)
    if found := shard_limits.obstacle(definition):
        raise postgres.fault("shards", f"is not usable: {found[0]}", found[1])
    return definition


def _without_connector(root: Section, found: Definition) -> Definition:
    """Validate a definition without Kafka, and return it with its Kafka-only settings cleared.

    Raises DefinitionError if it uses connector shards, custom columns or a custom record format.
    """
    if found.postgres.shards > 1:
        remedy = "remove it; the relay's stripes are set by outboxctl relay --init --stripes"
        raise root.section("postgres").fault("shards", "applies only to connectors", remedy)
    if not found.ownership.our_format:
        problem = f"can publish to {found.destination.title} only from the standard table that apply creates"
        raise root.fault("relay", problem, "remove outbox.columns and record")
    return replace(
        found,
        connect=replace(found.connect, config={}, keep={}, adopted=False),
        watch=replace(found.watch, ticker=None, groups=()),
    )


def _database(section: Section) -> str:
    database = section.text("database")
    if not database and not section.has("connector"):
        raise section.fault("database", "is missing", "add it")
    return database or section.section("connector").text("database")


def _connector_section(section: Section) -> Section:
    if section.text("database"):
        raise section.fault("database", "applies only to RabbitMQ", "write postgres.connector.database")
    return section.section("connector")


def _postgres(section: Section, pipeline: str, login: ConnectorLogin | None) -> Postgres:
    return Postgres(
        admin=section.secret("admin"),
        database=_database(section),
        login=login,
        slot=section.text("slot", pipeline=pipeline),
        publication=section.text("publication", pipeline=pipeline),
        failover=section.flag("failover"),
        restrict_messages=section.flag("restrict_messages"),
        shards=section.integer("shards"),
    )


def _login(section: Section, adopted: bool) -> ConnectorLogin:
    ssl = section.section("ssl")
    files = {key: ssl.text(key) for key in SECTIONS[ssl.path]}
    _refuse_literal(ssl, "sslpassword", files["sslpassword"])
    for key in ("database", "user"):
        if holds_reference(section.text(key)):
            raise section.fault(
                key,
                "is a reference that only Kafka Connect resolves, but outboxctl needs the actual name",
                f"write the name itself, or use a local environment variable, as in {key}: "
                f"${{OUTBOX_{key.upper()}}}",
            )
    password = section.text("password", required=not (files["sslcert"] or adopted))
    _refuse_literal(section, "password", password)
    return ConnectorLogin(
        host=section.text("host"),
        port=section.integer("port"),
        database=section.text("database"),
        user=section.text("user"),
        password=password,
        role_password=section.secret("role_password"),
        sslmode=section.text("sslmode"),
        ssl={key: value for key, value in files.items() if value},
    )


def _refuse_literal(section: Section, key: str, value: str) -> None:
    if value and not refers_to_provider(value):
        raise section.fault(
            key,
            "would be readable through Connect's REST API",
            "let Connect resolve it: ${env:VARIABLE} or ${file:/path/on/the/worker.properties:key}",
        )


def _outbox(section: Section) -> Outbox:
    schema, _, name = section.text("table").rpartition(".")
    keep = section.parsed("keep", quantities.duration)
    if keep <= timedelta():
        raise section.fault("keep", "must be longer than 0", value_types.DURATION.remedy)
    return Outbox(
        table=TableName(schema or "public", name),
        writers=section.texts("writers"),
        payload=section.parsed("payload", Payload),
        partition=section.parsed("partition", Partitioning),
        keep=keep,
        columns=_columns(section.section("columns")),
        owner=section.text("owner"),
        add_position=section.flag("add_position"),
        add_constraints=section.flag("add_constraints"),
    )


def _record(section: Section) -> RecordFormat:
    found = RecordFormat(
        key=section.parsed("key", Encoding),
        value=section.parsed("value", Encoding),
        expand_json=section.flag("expand_json"),
        envelope=_placements(section, "envelope"),
        headers=_placements(section, "headers") if section.has("headers") else None,
        context_headers=section.flag("context_headers"),
        timestamp=section.text("timestamp"),
        tombstone_on_empty=section.flag("tombstone_on_empty"),
    )
    if found.value is Encoding.PLAIN and (found.envelope or found.expand_json):
        key = "envelope" if found.envelope else "expand_json"
        raise section.fault(
            key,
            "produces a structured value, which the plain encoding cannot write",
            "set record.value: json",
        )
    return found


def _placements(section: Section, key: str) -> tuple[Placement, ...]:
    entries = (entry.partition(":") for entry in section.texts(key))
    return tuple(Placement(column, name or column) for column, _, name in entries)


def _columns(section: Section) -> OutboxColumns | None:
    named = {key: section.text(key) for key in SECTIONS[section.path]}
    return OutboxColumns(**named) if any(named.values()) else None


def _kafka(section: Section, adopted: bool) -> Kafka:
    client = section.properties("client")
    if not client.get("bootstrap.servers"):
        raise section.fault("client", "has no bootstrap.servers", 'add bootstrap.servers: "host:9092"')
    if (found := kafka_refusals.find_problem(client)) is not None:
        raise section.key_fault("client", found.key, found.problem, found.remedy)
    template = section.text("topic")
    one_topic = value_types.TOPIC_PLACEHOLDER not in template
    if one_topic and not (adopted and template):
        problem = f"is not usable: {section.shown('topic', template)}"
        raise section.fault("topic", problem, f"it must contain {value_types.TOPIC_PLACEHOLDER}")
    defaults = _topic(section.section("defaults"), template)
    aggregates: dict[str, TopicSpec] = {}
    metrics: dict[str, str] = {}
    for name, part in section.sections("aggregates").items():
        remedy = value_types.is_aggregate_type(name)
        if remedy:
            raise section.key_fault("aggregates", name, "is not usable as an aggregate type", remedy)
        topic = template.replace(value_types.TOPIC_PLACEHOLDER, name)
        # Kafka refuses a topic whose name equals another one's when dots are read as underscores.
        twin = metrics.setdefault(topic.replace(".", "_"), name)
        if twin != name and not one_topic:
            problem = f"and {twin} map to topic names that Kafka cannot tell apart"
            raise section.key_fault("aggregates", name, problem, "use either '.' or '_' in both")
        aggregates[name] = _topic(part, topic, defaults)
    only = section.flag("only_aggregates")
    if only and not aggregates:
        raise section.fault(
            "only_aggregates", "would exclude all topics", "name the types in kafka.aggregates"
        )
    return Kafka(
        client=client, topic=template, defaults=defaults, aggregates=aggregates, only_aggregates=only
    )


def _topic(section: Section, name: str, defaults: TopicSpec | None = None) -> TopicSpec:
    return TopicSpec(
        name=name,
        partitions=section.integer("partitions", defaults.partitions if defaults else None),
        replication_factor=section.integer(
            "replication_factor", defaults.replication_factor if defaults else None
        ),
        config={**(defaults.config if defaults else {}), **section.properties("config")},
    )


def _connect(section: Section, pipeline: str) -> Connect:
    url = section.text("url").rstrip("/")
    if "@" in url:
        raise section.fault("url", "contains a login", "put it under connect.auth")
    remedy = value_types.is_base_url(url)
    if remedy:
        raise section.fault("url", f"is not usable: {section.shown('url', url)}", remedy)
    config = section.properties("config")
    for key in ("database.password", "database.sslpassword"):
        if config.get(key) and not refers_to_provider(config[key]):
            raise section.key_fault(
                "config",
                key,
                "would be readable through Connect's REST API",
                "let Connect resolve it: ${env:VARIABLE}",
            )
    return Connect(
        url=url,
        connector=section.text("connector", pipeline=pipeline),
        auth=_auth(section.section("auth")),
        config=config,
        adopted=section.flag("adopted"),
        keep=_kept(section),
        managed_by=section.parsed("managed_by", ManagedBy),
        exactly_once=section.flag("exactly_once"),
    )


def _kept(section: Section) -> dict[str, KeptProperty]:
    kept = section.properties("keep")
    if kept and not section.flag("adopted"):
        raise section.fault("keep", "applies only to an adopted connector", "remove it")
    for key, stored in kept.items():
        if stored not in (ABSENT, SECRET) and not holds_reference(stored):
            remedy = f"write {ABSENT}, {SECRET} or a ${{provider:...}} reference"
            raise section.key_fault("keep", key, "cannot be understood", remedy)
    return {key: KeptProperty(stored) for key, stored in kept.items()}


def _auth(section: Section) -> ConnectAuth:
    auth = ConnectAuth(
        user=section.text("user"),
        password=section.secret("password"),
        bearer=section.secret("bearer"),
        ca_file=section.text("ca_file"),
        cert_file=section.text("cert_file"),
        key_file=section.text("key_file"),
    )
    if auth.bearer and auth.user:
        raise section.fault("bearer", "and user are both given", "keep one")
    if bool(auth.user) != bool(auth.password):
        raise section.fault("user" if auth.user else "password", "is given alone", "give user and password")
    if auth.key_file and not auth.cert_file:
        raise section.fault("key_file", "is given alone", "give cert_file too")
    return auth


def _watch(section: Section) -> WatchSection:
    warn = section.section("warn")
    critical = section.section("critical")
    disk = section.section("disk")
    warn_left = warn.parsed("seconds_left", quantities.duration)
    critical_left = critical.parsed("seconds_left", quantities.duration)
    if critical_left > warn_left:
        raise critical.fault(
            "seconds_left",
            "is longer than watch.warn.seconds_left",
            "make it shorter, so that the warning comes first",
        )
    return WatchSection(
        ticker=_ticker(section),
        roles=section.texts("roles"),
        role_password=section.secret("role_password"),
        warn_left=warn_left,
        critical_left=critical_left,
        groups=section.texts("groups"),
        webhooks=_webhooks(section.section("webhooks")),
        reconcile=section.flag("reconcile"),
        disk_free_from=disk.parsed("free_from", _free_from),
    )


def _webhooks(section: Section) -> WatchedWebhooks:
    inbox, dsn = section.text("inbox"), section.secret("dsn")
    if dsn and not inbox:
        raise section.fault("dsn", "is set without watch.webhooks.inbox", "add inbox: inbox")
    return WatchedWebhooks(inbox, dsn, section.parsed("max_wait", quantities.duration))


def _ticker(section: Section) -> timedelta | None:
    ticker = section.parsed("ticker", _ticker_period)
    if ticker is not None and not timedelta(seconds=1) <= ticker <= timedelta(hours=1):
        raise section.fault("ticker", "is out of range", "1s to 1h, or off")
    return ticker


def _ticker_period(text: str) -> timedelta | None:
    return None if text.lower() in ("off", "no", "false") else quantities.duration(text)


def _free_from(text: str) -> str:
    if text == "unknown" or text.startswith("/"):
        return text
    return str(quantities.size(text))
