"""`outboxctl send` and `tail`: write one event, and print events as they arrive."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

import click

from outbox_connectors import event as contract
from outbox_connectors.connector.record_format import headers_of
from outbox_connectors.definition import Definition, Payload
from outbox_connectors.errors import ExitCode, UsageError
from outbox_connectors.record import HEADERS, JsonText, OutboxEvent
from outbox_connectors.shared.service.standard_output import reader_gone
from outbox_connectors.shared.text.escaping import json_text
from outbox_pipeline.cli import Invocation, output, pass_invocation, tailed_records
from outbox_pipeline.cli.options import FiniteRange
from outbox_pipeline.cli.output import NOTHING, CommandResult, Lines
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.servers.kafka import topic_reader
from outbox_pipeline.servers.state.relay_names import internal_topics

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
    "--id",
    "event_id",
    type=click.UUID,
    help="Id of the event. The command fails if the id already exists. [default: generated]",
)
@click.option("--dry-run", is_flag=True, help="Check the event and show its record without writing it.")
@pass_invocation
def send(
    invocation: Invocation,
    /,
    payload: str | None,
    tombstone: bool,
    headers: str | None,
    dry_run: bool,
    **fields: Any,
) -> CommandResult:
    """Write one event into the outbox and print its id.

    PAYLOAD is JSON (any text for a bytea outbox), @FILE, or - for standard input:

    \b
      outboxctl send order 42 OrderPlaced '{"total": 99}'
      outboxctl send order 42 OrderPlaced @order.json
      outboxctl send order 42 OrderForgotten --null

    The event is committed in a separate transaction. Applications should instead call outbox.add in the
    transaction that changes their data.
    """
    from outbox_pipeline import outbox
    from outbox_pipeline.events import send as sending  # imports psycopg, which tail does not need

    definition = invocation.load_definition()
    event = outbox.event(
        payload=_read_payload(payload, tombstone, definition.outbox.payload),
        headers=None if headers is None else _json("--headers", headers),
        **fields,
    )
    contract.validate(event, definition.outbox.payload)
    if not definition.ownership.our_table:
        own_id = fields["event_id"] is not None
        with invocation.open_pipeline() as pipeline:
            table, row = sending.write_to_custom_table(pipeline, event, own_id=own_id, dry_run=dry_run)
        topic = definition.kafka.topic_of(event.aggregate_type)
        title = "nothing was written; the row would be" if dry_run else f"written to {table}"
        lines = [output.hint(title), *_fields(row.items())]
        return CommandResult({"written": not dry_run, "topic": topic, "columns": row}, lines)
    if not dry_run:
        with invocation.open_pipeline() as pipeline:
            sending.write(pipeline, event)
    return (_record if definition.has_kafka else _route)(definition, event, dry_run)


def _route(definition: Definition, event: OutboxEvent, dry_run: bool) -> CommandResult:
    place = destination_of(definition).route(event)
    route = "be published to " + ", ".join(f"{name.replace('_', ' ')} {one}" for name, one in place.items())
    document = {"id": str(event.id), "written": not dry_run, **place}
    if dry_run:
        return CommandResult(document, [f"nothing was written; the event would {route}"])
    return CommandResult(document, [output.hint(f"written; will {route}"), str(event.id)])


def _record(definition: Definition, event: OutboxEvent, dry_run: bool) -> CommandResult:
    topic = definition.kafka.topic_of(event.aggregate_type)
    event = replace(event, header_columns=dict.fromkeys(definition.outbox.header_columns))
    record = contract.record_of(event, topic, definition.outbox.payload)
    fields = {"topic": topic, "key": topic_reader.text(record.key), "value": topic_reader.text(record.value)}
    headers = {name: topic_reader.text(value) for name, value in record.headers}
    document = {"id": str(event.id), "written": not dry_run, **fields, "headers": headers}
    if dry_run:
        shown = _fields([*fields.items(), *((f"header {name}", value) for name, value in headers.items())])
        return CommandResult(document, [output.hint("nothing was written; the record would be"), *shown])
    written = f"written to {definition.outbox.table}; will be published to {topic}, key {event.aggregate_id}"
    return CommandResult(document, [output.hint(written), str(event.id)])


def _fields(fields: Iterable[tuple[str, object]]) -> Lines:
    return [f"{name}: {'(null)' if value is None else value}" for name, value in fields]


def _read_payload(argument: str | None, tombstone: bool, kind: Payload) -> JsonText | bytes | None:
    if tombstone != (argument is None):
        raise UsageError(
            "a payload and --null cannot be used together" if tombstone else "the payload is missing",
            remedy="pass JSON, @FILE, - for standard input, or --null for a tombstone",
        )
    if argument is None:
        return None
    raw = _read_payload_bytes(argument)
    return raw if kind is Payload.BYTEA else _json("payload", raw)


def _read_payload_bytes(argument: str) -> bytes:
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
    """Validate JSON and return its original text, so that numbers keep their precision.

    Returns None for JSON null.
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
    help="Stop after this time. Exits with code 1 if fewer than --max records have arrived by then.",
)
@pass_invocation
def tail(
    invocation: Invocation,
    from_beginning: bool,
    topics: tuple[str, ...],
    aggregates: tuple[str, ...],
    limit: int | None,
    timeout_seconds: float | None,
) -> CommandResult:
    """Print the events that arrive on Kafka: time, topic, key, type, id, payload.

    The command does not join a consumer group or commit offsets, so it does not affect consumers. Control
    characters are escaped, and bytes that are not UTF-8 are shown as hex. Press Ctrl-C to stop. If the output
    pipe is closed, for example by `head`, tail exits at the next record. The exit code is 0 in both cases.

    With --json, each record is printed as one JSON object per line. A number that a float would round is
    printed as a string.
    """
    definition = invocation.load_definition()
    kafka, pattern = definition.kafka, _pattern(definition, topics, aggregates)
    shown, names = 0, _contract_names(definition)
    try:
        with topic_reader.Reader(kafka) as reader:
            found = reader.follow(pattern, from_end=not from_beginning)
            output.print_progress(
                _beginning(found, ", ".join((*topics, *aggregates)) or kafka.topic, from_beginning)
            )
            for arrivals in topic_reader.read_arrivals(
                reader, pattern, limit=limit, timeout_seconds=timeout_seconds
            ):
                output.print_records(_line(arrived, names, as_json=invocation.json) for arrived in arrivals)
                shown += len(arrivals)
                if reader_gone():
                    return NOTHING
    except KeyboardInterrupt:
        return NOTHING
    if limit is not None and shown < limit:
        note = output.hint(f"{shown} of {limit} records arrived within {timeout_seconds:g} s")
        return CommandResult(None, (), ExitCode.FAILED, [note])
    return NOTHING


def _line(arrived: topic_reader.Arrival, names: Mapping[str, str], *, as_json: bool) -> str:
    if names:
        arrived = replace(
            arrived, headers=tuple((names.get(key, key), value) for key, value in arrived.headers)
        )
    return (
        json_text(tailed_records.document(arrived), indent=None)
        if as_json
        else "  ".join(tailed_records.row(arrived))
    )


def _contract_names(definition: Definition) -> dict[str, str]:
    """Map the pipeline's own header names to the standard names, for example eventType to event_type."""
    by_column = {definition.outbox.column(name): name for name in HEADERS}
    names = {placed.name: by_column.get(placed.column, placed.name) for placed in headers_of(definition)}
    return {own: standard for own, standard in names.items() if own != standard}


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
