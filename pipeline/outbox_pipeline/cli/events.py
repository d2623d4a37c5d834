"""`outboxctl send` and `tail`: write one event, and print events as they arrive."""

from __future__ import annotations

import json
import re
import sys
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import BinaryIO
from uuid import UUID

import click
import psycopg
from psycopg.rows import TupleRow

from outbox_connectors import event as contract
from outbox_connectors.connector.record_format import headers_of
from outbox_connectors.definition import Definition, Payload
from outbox_connectors.errors import AccessDenied, ExitCode, Failed, Refused, UsageError
from outbox_connectors.record import HEADERS, WRITTEN, JsonText, OutboxEvent
from outbox_connectors.shared.service.standard_output import reader_gone
from outbox_pipeline import outbox
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.options import FiniteRange
from outbox_pipeline.outbox_table import OutboxTable, parameters
from outbox_pipeline.provision import tables
from outbox_pipeline.servers import outbox_shape, postgres, topic_reader
from outbox_pipeline.servers.destination import destination_of
from outbox_pipeline.servers.outbox_shape import IdKind, OutboxShape
from outbox_pipeline.servers.relay_names import internal_topics

_MAX_INPUT_BYTES = 5_000_000  # well above the limit of a payload, since JSON may be indented


@click.command()
@click.argument("aggregate_type")
@click.argument("aggregate_id")
@click.argument("event_type")
@click.argument("payload", required=False)
@click.option("--null", "tombstone", is_flag=True, help="Send a tombstone: an event without a payload.")
@click.option("--event-version", type=int, default=1, show_default=True, help="Version of the payload.")
@click.option("--headers", metavar="JSON", help="Application headers, as one JSON document.")
@click.option(
    "--correlation-id", metavar="TEXT", help="Id of the business process that the event belongs to."
)
@click.option("--causation-id", metavar="TEXT", help="Id of the message that caused the event.")
@click.option("--traceparent", metavar="TEXT", help="W3C trace context.")
@click.option(
    "--id",
    "event_id",
    type=click.UUID,
    help="Id of the event; an id that exists already is refused. [default: generated]",
)
@click.option("--occurred-at", metavar="TIME", help="ISO 8601 time with a time zone. [default: now]")
@click.option("--dry-run", is_flag=True, help="Check the event and show its record without writing it.")
@pass_invocation
def send(
    invocation: Invocation,
    aggregate_type: str,
    aggregate_id: str,
    event_type: str,
    payload: str | None,
    tombstone: bool,
    event_version: int,
    headers: str | None,
    correlation_id: str | None,
    causation_id: str | None,
    traceparent: str | None,
    event_id: UUID | None,
    occurred_at: str | None,
    dry_run: bool,
) -> int:
    """Write one event into the outbox and print its id.

    PAYLOAD is JSON (any text for a bytea outbox), @FILE, or - for standard input:

    \b
      outboxctl send order 42 OrderPlaced '{"total": 99}'
      outboxctl send order 42 OrderPlaced @order.json
      outboxctl send order 42 OrderForgotten --null

    The event is committed in a transaction of its own. Applications should instead call outbox.add
    in the transaction that changes their data.
    """
    definition = invocation.definition()
    event = outbox.event(
        aggregate_type=aggregate_type,
        aggregate_id=aggregate_id,
        event_type=event_type,
        payload=_payload(payload, tombstone, definition.outbox.payload),
        event_version=event_version,
        headers=None if headers is None else _json("--headers", headers),
        correlation_id=correlation_id,
        causation_id=causation_id,
        traceparent=traceparent,
        event_id=event_id,
        occurred_at=None if occurred_at is None else _moment(occurred_at),
    )
    contract.validate(event, definition.outbox.payload)
    if not definition.ownership.our_table:
        return _send_elsewhere(invocation, definition, event, dry_run=dry_run, own_id=event_id is not None)
    if not dry_run:
        _write(definition, event)
    if definition.has_kafka:
        _show(invocation, definition, event, dry_run)
    else:
        _show_route(invocation, definition, event, dry_run)
    return ExitCode.OK


def _send_elsewhere(
    invocation: Invocation, definition: Definition, event: OutboxEvent, *, dry_run: bool, own_id: bool
) -> int:
    """Insert an event into an outbox table that has custom columns, and print the row.

    Raises UsageError if --id was given but the table generates its own numeric ids. Raises Refused if a NOT
    NULL column would get no value.
    """
    with postgres.as_admin(definition, "outboxctl send") as conn:
        shape = outbox_shape.read(conn, definition.outbox)
        table = _elsewhere(conn, definition, shape, own_id=own_id)
        values = parameters(event, table)
        if not dry_run:
            _write(definition, event, table)
    written = {name: values[field] for field, name in table.columns.items()}
    shown = {
        name: value.decode("utf-8", "replace") if isinstance(value, bytes) else value
        for name, value in written.items()
    }
    topic = definition.kafka.topic_of(event.aggregate_type)
    if invocation.json:
        output.json_document({"written": not dry_run, "topic": topic, "columns": shown})
        return ExitCode.OK
    output.progress("nothing was written; the row would be" if dry_run else f"written to {shape.table}")
    for name, value in shown.items():
        output.line(f"{name}: {'(null)' if value is None else value}")
    return ExitCode.OK


def _elsewhere(
    conn: psycopg.Connection[TupleRow], definition: Definition, shape: OutboxShape, *, own_id: bool
) -> OutboxTable:
    """Map the event's fields to the columns of an outbox table that has custom columns.

    If the table has numeric ids, the database generates them, so the id is not mapped. Raises UsageError if
    the user gave --id (`own_id`) for such a table. Raises Refused if a NOT NULL column would get no value.
    """
    fields = {one.name: shape.columns[one.name] for one in WRITTEN if one.name in shape.columns}
    if shape.id_kind is IdKind.NUMBER:
        if own_id:
            raise UsageError(
                f"column {fields['id']} holds numbers", where=f"table {shape.table}", remedy="leave out --id"
            )
        del fields["id"]
    live = tables.read(conn, definition.outbox.table)
    for column in live.columns if live is not None else ():
        given = column["name"] in fields.values() or column["default"] is not None or column["identity"]
        if column["not_null"] and not given:
            raise Refused(
                f"column {column['name']} has no default, and outboxctl send has no value for it",
                where=f"table {shape.table}",
                remedy="give the column a default, or use outbox.add with OutboxTable.constants",
            )
    return OutboxTable(definition.outbox.table, fields)


def _write(definition: Definition, event: OutboxEvent, table: OutboxTable | None = None) -> None:
    with postgres.as_admin(definition, "outboxctl send") as conn:
        try:
            with conn.transaction():
                outbox.add_many(conn, [event], table=table or definition.outbox.table)
        except psycopg.Error as error:
            raise _refused(error, definition, event) from error


def _refused(error: psycopg.Error, definition: Definition, event: OutboxEvent) -> AccessDenied | Failed:
    place = f"table {definition.outbox.table} of database {definition.postgres.database}"
    if isinstance(error, psycopg.errors.UniqueViolation):
        return Failed(f"an event with id {event.id} exists already", where=place, remedy="leave out --id")
    problem = " ".join((error.diag.message_primary or str(error)).split())
    if isinstance(error, psycopg.errors.UndefinedTable):
        return Failed(problem, where=place, remedy="run outboxctl apply")
    if isinstance(error, psycopg.errors.InsufficientPrivilege):
        return AccessDenied(
            problem, where=place, remedy="connect as one of outbox.writers, or add this role there"
        )
    return Failed(problem, where=place)


def _show_route(invocation: Invocation, definition: Definition, event: OutboxEvent, dry_run: bool) -> None:
    place = destination_of(definition).route(event)
    route = "be published to " + ", ".join(
        f"{name.replace('_', ' ')} {value}" for name, value in place.items()
    )
    if invocation.json:
        shown = {"id": str(event.id), "written": not dry_run, **place}
        output.json_document(shown)
    elif dry_run:
        output.line(f"nothing was written; the event would {route}")
    else:
        output.progress(f"written; will {route}")
        output.line(str(event.id))


def _show(invocation: Invocation, definition: Definition, event: OutboxEvent, dry_run: bool) -> None:
    topic = definition.kafka.topic_of(event.aggregate_type)
    if not (invocation.json or dry_run):
        output.progress(
            f"written to {definition.outbox.table}; will be published to {topic}, key {event.aggregate_id}"
        )
        output.line(str(event.id))
        return
    record = contract.record_of(event, topic, definition.outbox.payload)
    shown = {
        "id": str(event.id),
        "written": not dry_run,
        "topic": topic,
        "key": topic_reader.text(record.key),
        "value": topic_reader.text(record.value),
        "headers": {name: topic_reader.text(value) for name, value in record.headers},
    }
    if invocation.json:
        output.json_document(shown)
        return
    output.progress("nothing was written; the record would be")
    for name, value in ("topic", topic), ("key", shown["key"]), ("value", shown["value"]):
        output.line(f"{name}: {'(null)' if value is None else value}")
    for name, raw in record.headers:
        output.line(f"header {name}: {'(null)' if raw is None else raw.decode()}")


def _payload(argument: str | None, tombstone: bool, kind: Payload) -> JsonText | bytes | None:
    if tombstone != (argument is None):
        raise UsageError(
            "a payload and --null cannot be used together" if tombstone else "the payload is missing",
            remedy="give JSON, @FILE, - for standard input, or --null for a tombstone",
        )
    if argument is None:
        return None
    raw = _raw(argument)
    return raw if kind is Payload.BYTEA else _json("payload", raw)


def _raw(argument: str) -> bytes:
    if argument == "-":
        return _content(sys.stdin.buffer)
    if not argument.startswith("@"):
        return argument.encode("utf-8", "surrogateescape")  # an argument may contain any bytes
    try:
        with Path(argument[1:]).open("rb") as file:
            return _content(file)
    except OSError as error:
        raise UsageError(f"cannot read the payload: {error.strerror}", where=argument[1:]) from error


def _content(file: BinaryIO) -> bytes:
    content = file.read(_MAX_INPUT_BYTES + 1)
    if len(content) > _MAX_INPUT_BYTES:
        problem = f"the payload has more than {_MAX_INPUT_BYTES:,} bytes"
        raise UsageError(problem, remedy="store the data elsewhere and send a reference to it")
    return content


def _json(name: str, raw: str | bytes) -> JsonText | None:
    """Validate JSON input and return its original text, or None for JSON null.

    The text is not re-serialized, so numbers keep their full precision. Raises UsageError for invalid input.
    """
    try:
        text = raw if isinstance(raw, str) else raw.decode("utf-8-sig")
        value = json.loads(text, parse_int=str, parse_float=str)
    except UnicodeDecodeError:
        raise UsageError(f"{name} is not UTF-8") from None
    except RecursionError:
        raise UsageError(f"{name} is nested too deeply") from None
    except ValueError as error:
        raise UsageError(f"{name} is not JSON: {error}", remedy="""quote it, like '{"total": 1}'""") from None
    return None if value is None else JsonText(text)


def _moment(written: str) -> datetime:
    try:
        return datetime.fromisoformat(written)
    except ValueError:
        raise UsageError(
            f"--occurred-at {written!r} is not a valid time", remedy="write it as 2026-11-29T12:00:00Z"
        ) from None


@click.command()
@click.option("--from-beginning", is_flag=True, help="Start with the oldest records instead of new ones.")
@click.option("--topic", "topics", multiple=True, metavar="NAME", help="Only this topic. Repeatable.")
@click.option(
    "--aggregate", "aggregates", multiple=True, metavar="TYPE", help="Only this aggregate type. Repeatable."
)
@click.option(
    "--max", "limit", type=click.IntRange(min=1), metavar="N", help="Maximum number of records to print."
)
@click.option(
    "--timeout",
    "timeout_seconds",
    type=FiniteRange(min=0, min_open=True),
    metavar="SECONDS",
    help="Stop after this time. Exit code 1 if --max was not reached by then.",
)
@pass_invocation
def tail(
    invocation: Invocation,
    from_beginning: bool,
    topics: tuple[str, ...],
    aggregates: tuple[str, ...],
    limit: int | None,
    timeout_seconds: float | None,
) -> int:
    """Print the events that arrive on Kafka: time, topic, key, type, id, payload.

    Joins no consumer group and commits nothing, so no consumer is affected. Control characters are escaped,
    bytes that are not UTF-8 are shown as hex. Press Ctrl-C to stop. If the output pipe is closed, for example
    by `head`, tail exits at the next record. The exit code is 0 in both cases.

    With --json each record is one JSON object on a line of its own.
    """
    definition = invocation.definition()
    kafka, pattern = definition.kafka, _pattern(definition, topics, aggregates)
    shown, names = 0, _contract_names(definition)
    try:
        with topic_reader.Reader(kafka) as reader:
            found = reader.follow(pattern, from_end=not from_beginning)
            output.progress(
                _beginning(found, ", ".join((*topics, *aggregates)) or kafka.topic, from_beginning)
            )
            for record in topic_reader.arrivals(
                reader, pattern, limit=limit, timeout_seconds=timeout_seconds
            ):
                arrived = replace(
                    record, headers=tuple((names.get(key, key), value) for key, value in record.headers)
                )
                if invocation.json:
                    output.line(topic_reader.document_line(arrived))
                else:
                    output.line("  ".join(topic_reader.row(arrived)))
                shown += 1
                if reader_gone():
                    return ExitCode.OK
    except KeyboardInterrupt:
        return ExitCode.OK
    if limit is not None and shown < limit:
        output.progress(f"{shown} of {limit} records arrived within {timeout_seconds:g} s")
        return ExitCode.FAILED
    return ExitCode.OK


def _contract_names(definition: Definition) -> dict[str, str]:
    """Map the pipeline's header names to the standard names, for example eventType to event_type."""
    by_column = {definition.outbox.column(name): name for name in HEADERS}
    return {placed.name: by_column.get(placed.column, placed.name) for placed in headers_of(definition)}


def _pattern(definition: Definition, topics: tuple[str, ...], aggregates: tuple[str, ...]) -> re.Pattern[str]:
    if definition.kafka.only_aggregates and not topics:
        aggregates = aggregates or tuple(definition.kafka.aggregates)
    names = [*topics, *(definition.kafka.topic_of(aggregate) for aggregate in aggregates)]
    if names:
        return re.compile("|".join(map(re.escape, names)))
    others = "|".join(map(re.escape, internal_topics(definition)))
    return re.compile(f"(?!(?:{others})\\Z){topic_reader.topic_pattern(definition.kafka.topic).pattern}")


def _beginning(found: frozenset[str], wanted: str, from_beginning: bool) -> str:
    if not found:
        return f"no topic matches {wanted} yet; waiting for one"
    start = "from the beginning" if from_beginning else "new records only (--from-beginning for all)"
    return f"reading {', '.join(sorted(found))}, {start}"
