"""`outboxctl plan`, `apply`, `ddl`, `destroy` and `render`: compare, create and remove objects."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import click
import psycopg

from outbox_connectors.connector import strimzi
from outbox_connectors.connector.profile import reasons
from outbox_connectors.connector.versions import ASSUMED, PROVISIONING, Version
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode, Unreachable, Unsupported, UsageError, error_documents
from outbox_connectors.shared.text.escaping import json_text
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import copies, provision
from outbox_pipeline.cli import Invocation, output, pass_invocation, several_pipelines
from outbox_pipeline.cli.options import yes_option
from outbox_pipeline.cli.output import CommandResult, Line, Lines
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.live_pipeline import Pipeline, open_pipeline
from outbox_pipeline.provision import debezium_connector, delivery_check, external_connector, newer_servers
from outbox_pipeline.provision import destroy as destruction
from outbox_pipeline.provision.pipeline import awaits_operator, needs_configuration
from outbox_pipeline.provision.rendering import (
    check_resource_names,
    find_debezium_version,
    read_postgres_major,
    render_config,
)
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.plan import APPLY, Plan, Removal, State
from outbox_pipeline.servers.postgres.step_sql import SEARCH_PATH
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.switching.relay_set_up import is_relayed, set_up_relay

_COLOURS = {State.PRESENT: "green", State.MISSING: "yellow", State.DIFFERENT: "yellow", State.BLOCKED: "red"}

_add_partitions = click.option(
    "--add-partitions",
    is_flag=True,
    help="Add missing partitions to existing topics. Keys may move to other partitions.",
)


@contextmanager
def open_for_provisioning(
    definition: Definition, *, only_look: bool = False, waits_for_locks: bool = True
) -> Iterator[Pipeline]:
    """Open the pipeline, and turn a psycopg error in the block into an OutboxError.

    Requests to Kafka Connect use the short timeouts of `plan`, and no lock is taken. Raises Refused if one of
    the pipeline's tables would run code written by an untrusted role. `only_look` defers that check until a
    statement uses the table. It does not make the session read-only.
    """
    try:
        with open_pipeline(
            definition,
            on_progress=output.print_progress,
            only_look=only_look,
            impatient=True,
            waits_for_locks=waits_for_locks,
        ) as pipeline:
            yield pipeline
    except psycopg.Error as error:
        raise postgres.failure(error, f"PostgreSQL, database {definition.postgres.database}") from error


@click.command()
@click.option("--sql", "as_sql", is_flag=True, help="Print the SQL statements, for a DBA to run.")
@_add_partitions
@pass_invocation
def plan(invocation: Invocation, as_sql: bool, add_partitions: bool) -> CommandResult:
    """Show what differs between the definition file and the live system. Changes nothing.

    If the outbox is published by the relay, the command checks the relay's objects instead of the
    connector's.

    Exits 0 when nothing differs, 3 when something does, 6 when an object could not be read.

    Given a folder or several -f options, shows the differences for each pipeline and exits 3 if any pipeline
    differs.
    """
    invocation.refuse_for_several({"--sql": as_sql})
    if invocation.several:
        return _plan_of_several(invocation, add_partitions)

    comparison = _plan(invocation.load_definition(), add_partitions)
    return CommandResult(
        comparison.document(),
        _sql_lines(comparison) if as_sql else _plan_lines(comparison),
        comparison.exit_code,
    )


def _plan(definition: Definition, add_partitions: bool) -> Plan:
    with open_for_provisioning(definition, only_look=definition.has_kafka, waits_for_locks=False) as pipeline:
        if not definition.has_kafka or is_relayed(pipeline):
            return set_up_relay(pipeline, dry_run=True, add_partitions=add_partitions)
        return provision.plan(pipeline, add_partitions=add_partitions)


def _plan_of_several(invocation: Invocation, add_partitions: bool) -> CommandResult:
    """Run `plan` for each pipeline. The text output omits up-to-date objects that have no warnings."""
    plans, errors = several_pipelines.run_each(
        invocation, lambda definition, _: _plan(definition, add_partitions)
    )
    document = {
        "pipelines": [
            {"pipeline": definition.pipeline, **comparison.document()} for definition, comparison in plans
        ],
        "differences": sum(comparison.differences for _, comparison in plans),
        "errors": error_documents(errors),
    }

    lines: list[str | Line] = []
    for definition, comparison in plans:
        notable = tuple(
            planned
            for planned in comparison.objects
            if planned.state is not State.PRESENT or planned.warnings
        )
        lines += [
            f"== {definition.pipeline} ({definition.source})",
            *_plan_lines(Plan(notable, comparison.command)),
        ]

    code = several_pipelines.exit_code((comparison.exit_code for _, comparison in plans), errors)
    return CommandResult(document, lines, code, several_pipelines.error_lines(errors))


@click.command()
@click.option("--dry-run", is_flag=True, help="Show the plan and change nothing.")
@click.option("--no-wait", is_flag=True, help="Skip the check that the pipeline delivers.")
@_add_partitions
@pass_invocation
def apply(invocation: Invocation, dry_run: bool, no_wait: bool, add_partitions: bool) -> CommandResult:
    """Create missing objects and make safe changes, then check that the pipeline delivers.

    Creates and changes one object at a time and stops at the first failure. Run the command again to
    continue. Never drops anything. The only privilege it revokes is PUBLIC's permission to write logical
    messages.

    To check delivery, the command waits until the connector's task has run for 15 s without interruption. It
    then writes a test row (the canary) to the heartbeat table and waits for it to arrive in Kafka. It also
    makes Kafka Connect open a new database connection, to verify that the task can log in at its next start.

    If connect.managed_by is set to external, the command prints the connector's configuration for you to
    deploy. It exits 3 as long as the connector is not reading its slot.

    If the relay publishes the outbox, the command updates the relay's tables and topics instead, and does not
    need Kafka Connect. A running relay is paused while partitions are added.

    For a RabbitMQ pipeline, the command creates the outbox, the relay's tables and the exchange.
    """
    definition = invocation.load_definition()
    with open_for_provisioning(definition) as pipeline:
        relayed = publisher.read_current(pipeline.conn, definition) is publisher.Publisher.RELAY
        copies.refuse_copy(pipeline, ask_connect=not relayed)
        if relayed:
            return _apply_for_relay(pipeline, dry_run=dry_run, add_partitions=add_partitions)

        if dry_run:
            comparison = provision.plan(pipeline, add_partitions=add_partitions)
            invocation.show(CommandResult(None, _plan_lines(comparison)))
            # This raises if `apply` could not finish, so the plan is printed first.
            provision.check(pipeline, add_partitions=add_partitions)
            _note_newer_servers(pipeline)
            return CommandResult(comparison.document(), (), comparison.exit_code)

        # This waits up to two minutes for the pipeline's lock. `done` has the states from before the changes.
        done = provision.apply(pipeline, add_partitions=add_partitions)
        _note_newer_servers(pipeline)
        if not definition.connect.has_api and needs_configuration(definition, done):
            return _hand_over(pipeline, done)
        if awaits_operator(definition, done):
            title = "applied, except for the connector, which a Kubernetes operator manages:"
            connectors = Plan(tuple(one for one in done.objects if one.kind == debezium_connector.KIND))
            return CommandResult(
                _apply_result(done).document, [title, *_plan_lines(connectors)], ExitCode.DIFFERENT
            )

        if not no_wait or delivery_check.has_changed_password(definition, done):
            delivery_check.check_login(pipeline, done)
        delivery = None if no_wait else delivery_check.check_after_apply(pipeline, done)
        return _apply_result(done, delivery)


def _apply_for_relay(pipeline: Pipeline, *, dry_run: bool, add_partitions: bool) -> CommandResult:
    _note_newer_servers(pipeline, ask_connect=False)
    if pipeline.definition.has_kafka:
        pipeline.on_progress(
            "note: the relay publishes this outbox, so no connector is set up. Restart the relay if you "
            f"have changed the definition. To use a connector instead, see {outboxctl('switch --help')}"
        )

    comparison = set_up_relay(pipeline, dry_run=dry_run, add_partitions=add_partitions)
    if dry_run:
        return CommandResult(comparison.document(), _plan_lines(comparison), comparison.exit_code)
    return _apply_result(comparison)


def _note_newer_servers(pipeline: Pipeline, *, ask_connect: bool = True) -> None:
    client = pipeline.client if ask_connect else None
    for finding in newer_servers.check(pipeline.conn, client):
        pipeline.on_progress(f"note: {finding.cause}")


def _hand_over(pipeline: Pipeline, done: Plan) -> CommandResult:
    """Return the result of `apply` for an externally managed connector, with exit code 3.

    The result contains the connector's configuration with secrets masked, and a warning if the slot has no
    reader. Queries PostgreSQL for its version and the state of the slot.
    """
    major = postgres.server_major(pipeline.conn)
    config = render_config(pipeline.definition, ASSUMED, major, show_secrets=False, warn=output.print_warning)
    connector = {"name": pipeline.connector, "config": config}
    unread_slots = [] if external_connector.is_reading(pipeline) else [pipeline.slot]

    lines: list[str | Line] = [
        "applied, except for the connector, which is managed externally. It needs this configuration:",
        *json_text(connector, indent=2).split("\n"),
    ]
    if unread_slots:
        kept = f"it keeps all WAL until the connector starts or you run {outboxctl('destroy')}"
        lines.append(output.warning_line(f"nothing reads slot {pipeline.slot}: {kept}"))
    lines.append(f"next: deploy the connector with this configuration, then run {outboxctl('apply')} again")

    document = {**done.document(), "proof": None, "connectors": [connector], "unread_slots": unread_slots}
    return CommandResult(document, lines, ExitCode.DIFFERENT)


def _apply_result(done: Plan, delivery: delivery_check.DeliveryCheck | None = None) -> CommandResult:
    """Return the result of `apply`: the changes made, and the outcome of the delivery check.

    `done` has the state of each object before `apply`. `delivery` is None if delivery was not checked.
    """
    created = sum(planned.state is State.MISSING for planned in done.objects)
    changed = sum(planned.state is State.DIFFERENT for planned in done.objects)
    counts = (
        f"applied: {created} created, {changed} changed, {len(done.objects) - created - changed} unchanged"
    )
    if delivery is None:
        return CommandResult({**done.document(), "proof": None}, [counts])

    steady_seconds, canary_seconds = delivery.steady_seconds, delivery.canary_seconds
    proof = {
        "steady_seconds": steady_seconds and round(steady_seconds, 3),
        "canary_seconds": canary_seconds and round(canary_seconds, 3),
    }
    line = f"the task is running, but delivery was not tested: run {outboxctl('audit')}"
    if canary_seconds is not None:
        task = (
            ""
            if steady_seconds is None
            else f"the task is running (watched for {steady_seconds:.1f} s), and "
        )
        line = f"proved: {task}a canary went from PostgreSQL to Kafka in {canary_seconds * 1000:.0f} ms"
    return CommandResult({**done.document(), "proof": proof}, [counts, line])


@click.command()
@pass_invocation
def ddl(invocation: Invocation) -> CommandResult:
    """Print the SQL that creates the outbox and its related tables, for use in a migration.

    No server is needed. The SQL creates only the objects that are missing. The dates of daily partitions are
    calculated when the SQL runs. For a consumer's tables, see inbox init --sql.
    """
    from outbox_pipeline.frameworks.ddl import outbox_script  # imports the consumers

    script = outbox_script(invocation.load_definition())
    return CommandResult({"statements": [script]}, f"{script};".split("\n"))


@click.command()
@click.option("--data", is_flag=True, help="Also remove the topics and the outbox table with all events.")
@yes_option
@click.option("--dry-run", is_flag=True, help="Show what would be removed and change nothing.")
@click.option(
    "--skip",
    type=click.Choice(destruction.SKIPPABLE),
    multiple=True,
    help="Leave the objects in this system in place, for example if it is unreachable. Repeatable.",
)
@pass_invocation
def destroy(
    invocation: Invocation, data: bool, yes: bool, dry_run: bool, skip: tuple[str, ...]
) -> CommandResult:
    """Remove the connector, slot, publication and role that apply created. Keeps the table and topics.

    Events that the connector has not delivered yet stay in the table, but no connector will send them.
    """
    definition = invocation.load_definition()
    with open_for_provisioning(definition) as pipeline:
        removals = destruction.plan(pipeline, data=data, skip=skip)
        if _removes_outside_postgres(definition, skip):
            try:
                copies.refuse_copy(pipeline, deletes=True)  # a reachable Connect may reveal a copy
            except Unreachable:
                if destruction.CONNECT not in skip:
                    raise
                copies.refuse_copy(pipeline, ask_connect=False, deletes=True)

        rows = [(removal.action, removal.kind, removal.name, removal.why) for removal in removals]
        invocation.show(CommandResult(None, output.table(rows, ("ACTION", "KIND", "NAME", "WHY"))))
        destruction.check(pipeline, removals)

        lines: list[str] = []
        if not dry_run and any(removal.removes for removal in removals):
            if not yes and not invocation.ask_consent("Remove them?", "destroy"):
                return CommandResult(None, [output.hint("nothing was removed")])
            # This waits up to two minutes for the pipeline's lock, and then recomputes the plan.
            planned, removals = removals, destruction.destroy(pipeline, data=data, skip=skip)
            lines = list(_destroyed_lines(planned, removals))

    if data:
        lines.append(
            "the inbox, groups and dead-letter topics of consumers are kept: see "
            "docs/how-to/change/uninstall.md"
        )
    return CommandResult(
        {"objects": [removal.document() for removal in removals], "done": not dry_run}, lines
    )


def _removes_outside_postgres(definition: Definition, skip: tuple[str, ...]) -> bool:
    """Return whether `destroy` may remove connectors or broker objects.

    A copy of the database shares these objects with the original.
    """
    skips_connect = destruction.CONNECT in skip or not definition.has_kafka
    return not (skips_connect and definition.destination.name in skip)


def _destroyed_lines(planned: Sequence[Removal], done: Sequence[Removal]) -> Iterator[str]:
    wanted = {(removal.kind, removal.name) for removal in planned if removal.removes}
    for removal in done:
        if removal.action == "keep" and (removal.kind, removal.name) in wanted:
            yield f"{removal.kind} {removal.name}: keep, {removal.why}"
    yield f"removed: {sum(removal.action == 'removed' for removal in done)} of {len(wanted)} objects"


@click.command()
@click.option(
    "--debezium", "debezium_text", metavar="VERSION", help="Override the detected Debezium version."
)
@click.option(
    "--postgres",
    "major",
    type=click.IntRange(14, 30),
    metavar="MAJOR",
    help="Override the detected PostgreSQL major version.",
)
@click.option("--explain", is_flag=True, help="Print each property with an explanation of why it is set.")
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["json", "kafkaconnector", "strimzi"]),
    default="json",
    show_default=True,
    help="json: for Connect's REST API. kafkaconnector: a Strimzi KafkaConnector resource. "
    "strimzi: the KafkaConnector and KafkaTopic resources.",
)
@click.option(
    "--cluster", default="connect", show_default=True, help="Name of Strimzi's KafkaConnect resource."
)
@click.option("--kafka-cluster", default="kafka", show_default=True, help="Name of Strimzi's Kafka resource.")
@click.option(
    "--api-version",
    type=click.Choice(strimzi.API_VERSIONS),
    help="Version of Strimzi's API.  [default: v1 for --format strimzi, v1beta2 for kafkaconnector]",
)
@click.option("--show-secrets", is_flag=True, help="Do not mask secrets and unknown properties.")
@pass_invocation
def render(
    invocation: Invocation,
    debezium_text: str | None,
    major: int | None,
    explain: bool,
    file_format: str,
    cluster: str,
    kafka_cluster: str,
    api_version: str | None,
    show_secrets: bool,
) -> CommandResult:
    """Print the connector's configuration.

    Queries Kafka Connect and PostgreSQL for their versions unless --debezium and --postgres are given. With
    several shards, prints a JSON array or several YAML documents.

    Kafka is not queried, so replication_factor: auto is printed as the brokers' default.
    """
    if explain and show_secrets:
        raise UsageError("--explain and --show-secrets cannot be used together")

    definition = invocation.load_definition()
    if file_format == "strimzi":
        check_resource_names(definition, {"--cluster": cluster, "--kafka-cluster": kafka_cluster})

    version = find_debezium_version(definition, debezium_text)
    if shortfall := PROVISIONING.shortfall(version, None):
        raise Unsupported(shortfall, remedy=PROVISIONING.remedy)
    postgres_major = read_postgres_major(definition) if major is None else major

    if explain:
        return _explanation_result(definition, version, postgres_major)

    configs = {
        shard.connect.connector: render_config(
            shard, version, postgres_major, show_secrets, warn=output.print_warning
        )
        for shard in definition.shards
    }
    if file_format == "json":
        return CommandResult(
            _one_or_all([{"name": name, "config": config} for name, config in configs.items()])
        )

    api = api_version or ("v1" if file_format == "strimzi" else "v1beta2")
    topics = event_topics.specs(definition) if file_format == "strimzi" else ()
    resources = [strimzi.topic_resource(topic, kafka_cluster, api) for topic in topics]
    resources += [strimzi.resource(name, config, cluster, api) for name, config in configs.items()]
    resource_list = {"apiVersion": "v1", "kind": "List", "items": resources}
    lines = "---\n".join(map(strimzi.as_yaml, resources)).rstrip().split("\n")
    return CommandResult(resource_list if file_format == "strimzi" else _one_or_all(resources), lines)


def _one_or_all(documents: list[dict[str, Any]]) -> object:
    return documents[0] if len(documents) == 1 else documents


def _explanation_result(definition: Definition, version: Version, major: int) -> CommandResult:
    documents, lines = [], []
    for shard in definition.shards:
        name = shard.connect.connector
        shard_reasons = reasons(shard, debezium=version, postgres_major=major)
        properties = [
            {"key": reason.key, "value": reason.value, "why": reason.why, "overridden": reason.overridden}
            for reason in shard_reasons
        ]
        documents.append({"name": name, "properties": properties})

        if len(definition.shards) > 1:
            lines.append(f"# {name}")
        for reason in shard_reasons:
            lines += [f"{reason.key} = {reason.value}", f"    {reason.why}"]
    return CommandResult(_one_or_all(documents), lines)


def _plan_lines(comparison: Plan) -> Lines:
    width = max((len(planned.kind) for planned in comparison.objects), default=0)
    for planned in comparison.objects:
        yield Line(
            f"  {planned.kind.ljust(width)}  {planned.name}", planned.state.ljust(9), _COLOURS[planned.state]
        )
        for change in planned.changes:
            yield f"{'':13}{change.field}: {change.have} -> {change.want}"
        if planned.why:
            yield f"{'':13}why: {planned.why}"
        if planned.remedy:
            yield f"{'':13}do:  {planned.remedy}"

    for planned in comparison.objects:
        for text in planned.warnings:
            yield output.warning_line(text)

    noun = "object differs" if comparison.differences == 1 else "objects differ"
    yield f"{comparison.differences} {noun}" if comparison.differences else "nothing differs"
    if comparison.differences and comparison.command != APPLY:
        yield f"the relay publishes this outbox, so make the changes with {comparison.command}"


def _sql_lines(comparison: Plan) -> Lines:
    """Yield the SQL statements of a plan, with an SQL comment in place of each blocked object."""
    if any(planned.sql for planned in comparison.objects):
        yield f"SET {SEARCH_PATH};"
    for number, planned in enumerate(comparison.objects, 1):
        is_changed_connector = (planned.kind, planned.state) == (debezium_connector.KIND, State.DIFFERENT)
        if is_changed_connector and any(later.sql for later in comparison.objects[number:]):
            yield f"-- connector {planned.name} may capture the following tables until it has been updated"
        elif planned.state is State.BLOCKED:
            yield f"-- {planned.kind} {planned.name} is blocked: {planned.why}; {planned.remedy}"
        elif planned.sql:
            yield from planned.statement.split("\n")
