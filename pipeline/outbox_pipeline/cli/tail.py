"""`outboxctl tail`: print events as they arrive, without affecting any consumer."""

from __future__ import annotations

import re
from dataclasses import replace

import click

from outbox_connectors.connector.record_format import headers_of
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode
from outbox_connectors.record import HEADERS
from outbox_connectors.shared.service.standard_output import reader_gone
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.finite_range import FiniteRange
from outbox_pipeline.servers import topic_reader as reading
from outbox_pipeline.servers.relay_names import internal_topics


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
        with reading.Reader(kafka) as reader:
            found = reader.follow(pattern, from_end=not from_beginning)
            output.progress(
                _beginning(found, ", ".join((*topics, *aggregates)) or kafka.topic, from_beginning)
            )
            for record in reading.arrivals(reader, pattern, limit=limit, timeout_seconds=timeout_seconds):
                arrived = replace(
                    record, headers=tuple((names.get(key, key), value) for key, value in record.headers)
                )
                if invocation.json:
                    output.line(reading.document_line(arrived))
                else:
                    output.line("  ".join(reading.row(arrived)))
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
    return re.compile(f"(?!(?:{others})\\Z){reading.topic_pattern(definition.kafka.topic).pattern}")


def _beginning(found: frozenset[str], wanted: str, from_beginning: bool) -> str:
    if not found:
        return f"no topic matches {wanted} yet; waiting for one"
    start = "from the beginning" if from_beginning else "new records only (--from-beginning for all)"
    return f"reading {', '.join(sorted(found))}, {start}"
