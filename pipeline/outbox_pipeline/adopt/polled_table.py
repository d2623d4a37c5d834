"""Describe an outbox table that no connector reads, because the application's own poller publishes it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from outbox_connectors.connector.config_view import TableColumn
from outbox_connectors.connector.record_format import headers_of
from outbox_connectors.definition import Definition, TableName
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import Refused, UsageError
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.record import COLUMNS
from outbox_pipeline.adopt.description import (
    ROWS_COMMENT,
    TIME_COLUMNS,
    TYPE_COLUMNS,
    AdoptionChoices,
    Description,
    Tree,
    Variable,
    column_named,
    outbox_keys,
    pipeline_name,
    write,
)
from outbox_pipeline.adopt.report import AdoptionReport, limits_of_deleted_rows
from outbox_pipeline.adopt.survey import ANY_TOPIC, read_untrusted_owner
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.provision import tables
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka.topic_reader import Reader, topic_pattern
from outbox_pipeline.servers.postgres import delete_trigger, outbox_shape
from outbox_pipeline.servers.postgres.logins import ADMIN_VARIABLE

GUIDE: Final = "docs/how-to/existing/replace-a-poller.md"

# Common column names, lowercase and without separators.
_TOPIC_COLUMNS: Final = ("topic", "topicname", "destination")
_REQUIRED: Final = {
    "id": ("id", "eventid", "messageid", "uuid"),
    "aggregate_type": (*_TOPIC_COLUMNS, "aggregatetype", "entitytype", *TYPE_COLUMNS),
    "aggregate_id": ("partitionkey", "messagekey", "key", "aggregateid", "entityid"),
    "payload": ("payload", "body", "data", "eventdata", "message", "content", "value"),
}
_COMMENTS: Final = {
    "pipeline": f"Written by outboxctl adopt. Next: {GUIDE}.",
    "postgres.connector": "The relay needs only the database name. The other settings tell Kafka Connect "
    "how to connect after outboxctl switch --to cdc.",
    "outbox.rows": ROWS_COMMENT,
    "outbox.columns": "Guessed from column names. The record's key is aggregate_id and its value is payload.",
    "kafka.topic": "Must match the topics that the poller writes to.",
}


def describe(
    conn: Connection,
    table: TableName,
    given: Mapping[str, str],
    topic: str | None,
    choices: AdoptionChoices,
    environ: Mapping[str, str],
) -> Description:
    """Generate the definition file for a table. Reads only the catalogs and Kafka's metadata.

    `given` maps standard column names to the table's columns. The remaining columns are guessed. `topic` is
    the template for topic names. Raises UsageError if the table or a required column is not found, and
    Unreachable if Kafka does not respond.
    """
    live = outbox_shape.read_columns(conn, table)
    if not live:
        problem = f"database {conn.info.dbname} has no such table"
        remedy = f"set PGDATABASE or {ADMIN_VARIABLE}; if a connector reads the table, add --connector NAME"
        raise UsageError(problem, where=f"table {table}", remedy=remedy)
    columns = _columns(table, live, given)
    pipeline = choices.pipeline or pipeline_name(conn.info.dbname)
    names_topic = column_named([live[columns["aggregate_type"]]], _TOPIC_COLUMNS)
    binary = live[columns["payload"]].base_type == "bytea"
    kept = delete_trigger.is_enabled(conn, table)
    tree: Tree = {
        "pipeline": pipeline,
        "postgres": {"admin": Variable(ADMIN_VARIABLE, ""), "connector": _login(conn, pipeline)},
        "outbox": outbox_keys(table, read_untrusted_owner(conn, table), binary, columns, choices, kept=kept),
        **choices.access,
    }
    default = ANY_TOPIC if names_topic else f"outbox.event.{ANY_TOPIC}"
    tree["kafka"] = {**tree["kafka"], "topic": topic or default}
    load = partial(loading.loads, source=f"definition of {table}", environ=environ)

    # The topics that the relay creates must survive the same failures as the poller's.
    if existing := event_topics.read_cluster(load(write(tree, comments=_COMMENTS))).of_pipeline:
        tree["kafka"]["defaults"] = {"replication_factor": max(one.replication_factor for one in existing)}
    text = write(tree, comments=_COMMENTS)
    return Description(text, load(text), [])


def _columns(table: TableName, live: Mapping[str, TableColumn], given: Mapping[str, str]) -> dict[str, str]:
    standard = [column.name for column in COLUMNS]
    if unknown := [name for name in given if name not in standard]:
        raise UsageError(f"--column {unknown[0]} is not known", remedy=f"use one of {', '.join(standard)}")
    usual = {**_REQUIRED, "event_type": TYPE_COLUMNS}
    found = {name: column_named(live.values(), names) for name, names in usual.items()}
    found |= {"occurred_at": column_named(live.values(), TIME_COLUMNS, "timestamp"), **given}
    if missing := [name for name in (*_REQUIRED, *given) if found[name] not in live]:
        raise UsageError(
            f"no column was found for {missing[0]}",
            where=f"table {table}",
            remedy=f"add --column {missing[0]}=NAME with one of: {', '.join(live)}",
        )
    return {name: column for name, column in found.items() if column}


def _login(conn: Connection, pipeline: str) -> Tree:
    return {
        "host": Variable(
            "OUTBOX_CDC_HOST", "localhost" if conn.info.host.startswith("/") else conn.info.host
        ),
        "port": Variable("OUTBOX_CDC_PORT", str(conn.info.port)),
        "database": conn.info.dbname,
        "user": f"{pipeline}_cdc",
        "password": "${env:OUTBOX_CDC_PASSWORD}",
        "role_password": Variable("OUTBOX_CDC_PASSWORD", ""),
    }


def build_report(conn: Connection, definition: Definition) -> AdoptionReport:
    """Report the relay's record format, and any problems that would affect a switch to the relay.

    Raises Unreachable if a server does not respond.
    """
    outbox, template = definition.outbox, definition.kafka.topic
    with Reader(definition.kafka) as reader:
        topics = reader.list_topics(topic_pattern(template))
    unsafe = [
        Finding(
            "it is not known which rows the poller has published, so the relay refuses to start",
            NextStep(f"follow {GUIDE}; if a connector reads this table, adopt with --connector NAME instead"),
            code="poller_position_unknown",
            severity=Severity.WARNING,
        )
    ]
    if not topics:
        cause = f"no topic matches {template}, so consumers would not receive the events"
        step = NextStep("set kafka.topic to the name of the poller's topics")
        unsafe.append(Finding(cause, step, code="no_such_topic", severity=Severity.WARNING))
    named = f"column {outbox.column('aggregate_type')}" if template == ANY_TOPIC else ", ".join(topics)
    headers = ", ".join(("id", *(placed.name for placed in headers_of(definition))))
    return AdoptionReport(
        same=(
            f"topics {template}: {named or 'none yet'}",
            f"key: column {outbox.column('aggregate_id')}, as text",
            f"value: column {outbox.column('payload')}, as PostgreSQL prints it",
        ),
        unsafe=tuple(unsafe),
        different=(f"records get the headers {headers}",),
        limits=(*_find_limits(conn, definition), *limits_of_deleted_rows(definition, "the verdict healthy")),
    )


def _find_limits(conn: Connection, definition: Definition) -> Iterator[str]:
    try:
        tables.refuse_referenced(conn, definition.outbox.table)
        relay_objects.check_adopted(conn, definition, outbox_shape.read_planned(conn, definition.outbox))
    except Refused as error:
        yield f"relay, switch: {error.problem}; {error.remedy}"
