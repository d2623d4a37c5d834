"""`outboxctl check`: rehearse the deployment of a consumer on real events."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from datetime import UTC, datetime
from itertools import groupby
from typing import Any, Final

import click

from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.text import formatting
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers.application import Application, introspection
from outbox_consumers.application.check import Forecast, Rehearsal, examine_name, find_old_events, rehearse
from outbox_consumers.application.owed import OwedEvents, count_owed
from outbox_consumers.application.receiver import receiver_of
from outbox_consumers.errors import RenamedConsumer
from outbox_consumers.inbox import schema
from outbox_consumers.kafka.offsets import describe_old_events
from outbox_consumers.kafka.topic_listing import describe_truncated
from outbox_consumers.names.stored_groups import StoredGroup, groups_of, read_groups
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.consumers import consumer_database
from outbox_pipeline.cli.options import Entries
from outbox_pipeline.cli.output import CommandResult, Line, Lines
from outbox_pipeline.inbox_audit import inbox_session
from outbox_pipeline.inbox_audit.repairs import rewind_reminder, unread_topic_advice
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka.topic_reader import topic_pattern

REASONS_SHOWN: Final = 5  # for each forecast and event type
_LABELS: Final = {
    ExitCode.CRITICAL: ("fails  ", "red"),
    ExitCode.WARNING: ("warning", "yellow"),
    ExitCode.OK: ("ok     ", "green"),
}
_FORECASTS: Final = {
    Forecast.STOPS: (ExitCode.CRITICAL, "{share} would stop the consumer"),
    Forecast.BLOCKS: (ExitCode.CRITICAL, "{share} would block the events behind them"),
    Forecast.PARKED: (ExitCode.CRITICAL, "{share} would be parked"),
    Forecast.DEAD_LETTER: (ExitCode.CRITICAL, "{share} would become dead letters"),
    Forecast.UNREADABLE: (ExitCode.WARNING, "{share} would become dead letters if the handler reads data"),
    Forecast.NO_HANDLER: (ExitCode.WARNING, "{type} has no handler: {count:,} would not be handled"),
    Forecast.TOPIC_NOT_READ: (ExitCode.WARNING, "{type} has a handler, but its topic is not read"),
    Forecast.NO_TYPE: (ExitCode.OK, "{count:,} {type} would be skipped"),
    Forecast.STILL_FAILS: (ExitCode.WARNING, "{dead_letters} would still fail ({type})"),
    Forecast.UNTESTED: (ExitCode.OK, "{dead_letters} would reach the handler of {type}; last failed with"),
    Forecast.NOW_PASSES: (ExitCode.OK, "{dead_letters} would now pass ({type})"),
    Forecast.IGNORED: (ExitCode.OK, "{type} is ignored: {count:,} would be skipped"),
    Forecast.PASSES: (ExitCode.OK, "{share} would reach the handler"),
}


@click.command()
@click.argument("reference", metavar="MODULE:APP")
@click.option(
    "--last",
    type=click.IntRange(min=1),
    default=10_000,
    show_default=True,
    metavar="N",
    help="Number of recent records to read from each topic.",
)
@pass_invocation
def check(invocation: Invocation, reference: str, last: int) -> CommandResult:
    """Check how the code of MODULE:APP would handle real events, before you deploy it.

    Runs the application's routing, upcasts and payload validation on recent records and dead letters. It does
    not call handlers, join a consumer group or write anything.

    Exits with 5 if events would fail, or if the consumer could not start with its current name. Exits with 4
    for a warning: an event type has no handler, a handled type occurs only in topics that the consumer does
    not read, dead letters would still fail, or there was nothing to check.
    """
    with redirect_stdout(sys.stderr):  # what the application prints is no part of the result
        app = consumer_database.load_application(reference)
        with inbox_session.open_inbox_session(app.dsn.value, "check", app.table) as conn:
            has_inbox = not schema.find_missing_tables(conn, [app.table])
            in_pipeline = _pipeline_topics(app, invocation.definition_for_logins)
            rehearsal = rehearse(app, conn if has_inbox else None, last, in_pipeline, output.print_progress)
            own = groups_of(app.name, read_groups(conn, app.table)) if has_inbox else []
            name = _examine_name(app, conn, reference) if has_inbox else None
            old_events = {} if name else find_old_events(app, own)
            receiver = receiver_of(app)
            owed = count_owed(receiver, conn, own) if receiver and not name else OwedEvents()

    findings = _findings(rehearsal)
    warnings = []
    if not has_inbox:
        warnings.append(f"table {app.table} does not exist: create it with {outboxctl('inbox init')}")
    if not rehearsal.records and not rehearsal.dead_letters:
        warnings.append("nothing was checked: there are no records and no dead letters")
    elif all(finding["forecast"] == Forecast.NO_TYPE for finding in findings):
        warnings.append("nothing was checked: no record has an event type")

    exit_codes = [_FORECASTS[finding["forecast"]][0] for finding in findings]
    if warnings:
        exit_codes.append(ExitCode.WARNING)
    if name:
        exit_codes.append(ExitCode.CRITICAL)

    document = {
        "consumer": app.name,
        "records": rehearsal.records,
        "dead_letters": rehearsal.dead_letters,
        "name": name,
        "findings": findings,
        "rewind": _needed_rewind(app, own, reference),
        "owed": [
            {"event_type": one, "events": owed.events[one], "partly_lost": one in owed.partly_lost}
            for one in sorted({*owed.events, *owed.partly_lost})
        ],
        "old_events": sum(map(len, old_events.values())),
        "truncated_topics": rehearsal.truncated_topics,
        "warnings": warnings,
    }
    notes = [output.warning_line(text) for text in warnings]
    if rehearsal.denied_topics:
        denied = ", ".join(rehearsal.denied_topics)
        notes.append(output.hint(f"topics that were not searched, because Kafka denies READ: {denied}"))
    lines = _lines(document, describe_old_events(app.name, old_events))
    return CommandResult(document, lines, output.most_important(exit_codes), notes)


def _pipeline_topics(app: Application, definition: Definition | None) -> Callable[[str], bool]:
    """Return a function that tells whether a topic belongs to a pipeline that the consumer reads from.

    A consumer's project often has no definition file. In that case, the pipeline is inferred from topic names
    of the form PIPELINE.event.TYPE.
    """
    receiver = receiver_of(app)
    own = () if receiver is None else receiver.topics
    prefixes = tuple("".join(topic.partition(".event.")[:2]) for topic in own if ".event." in topic)

    def is_defined(topic: str) -> bool:
        if definition is None or not definition.has_kafka:
            return False
        kafka = definition.kafka
        if any(spec.name == topic for spec in kafka.aggregates.values()):
            return True
        return not kafka.only_aggregates and bool(topic_pattern(kafka.topic).fullmatch(topic))

    # The file may describe a pipeline that this service writes to, and not the one that it reads from.
    if any(topic.startswith("^") or is_defined(topic) for topic in own):
        return lambda topic: is_defined(topic) or topic.startswith(prefixes)
    return lambda topic: topic.startswith(prefixes)


def _examine_name(app: Application, conn: Connection, reference: str) -> dict[str, Any] | None:
    try:
        examine_name(app, conn, reference)
    except RenamedConsumer as refusal:
        return {"forecast": "renamed", "message": f"it would not start: {refusal}"}
    return None


def _needed_rewind(app: Application, own: Sequence[StoredGroup], reference: str) -> str | None:
    """Return a reminder to rewind the consumer, or None if no rewind is needed.

    The reminder does not affect the exit code, so that CI does not block a new handler.
    """
    receiver = receiver_of(app)
    if receiver is None:
        return None
    return rewind_reminder(
        own, introspection.handled_routes_of(receiver).by_type, datetime.now(UTC), reference
    )


def _findings(rehearsal: Rehearsal) -> Entries:
    order = list(Forecast)
    predictions = sorted(
        rehearsal.counts, key=lambda p: (order.index(p.forecast), p.event_type, -rehearsal.counts[p])
    )
    findings = []
    for (forecast, event_type), group in groupby(predictions, key=lambda p: (p.forecast, p.event_type)):
        alike = list(group)
        reasons = [
            {"reason": p.reason, "events": rehearsal.counts[p], "example": rehearsal.examples.get(p)}
            for p in alike[:REASONS_SHOWN]
            if p.reason
        ]
        findings.append(
            {
                "forecast": forecast,
                "event_type": event_type,
                "events": sum(rehearsal.counts[p] for p in alike),
                "records_of_type": rehearsal.records_by_type[event_type],
                "reasons": reasons,
            }
        )
    return findings


def _lines(document: dict[str, Any], old_events: str | None) -> Lines:
    dead_letters = _dead_letters(document["dead_letters"])
    yield f"{document['consumer']}: checked {document['records']:,} records and {dead_letters}"
    if name := document["name"]:
        label, colour = _LABELS[ExitCode.CRITICAL]
        problem, *choices = name["message"].split("\n")
        yield Line(problem, f"{label}  ", colour)
        yield from (f"{'':9}{choice}" for choice in choices)

    for finding in document["findings"]:
        exit_code, template = _FORECASTS[finding["forecast"]]
        label, colour = _LABELS[exit_code]
        count, event_type = finding["events"], finding["event_type"] or "records without a type"
        share = f"{count:,} of {finding['records_of_type']:,} {event_type}"
        text = template.format(share=share, count=count, type=event_type, dead_letters=_dead_letters(count))
        yield Line(text, f"{label}  ", colour)
        for reason in finding["reasons"]:
            example = f" (first: {reason['example']})" if reason["example"] else ""
            yield f"{'':11}{reason['events']:,}: {reason['reason']}{example}"
        others = count - sum(reason["events"] for reason in finding["reasons"])
        if finding["reasons"] and others:
            yield f"{'':11}{others:,}: other reasons"
        if finding["forecast"] == Forecast.TOPIC_NOT_READ:
            yield f"{'':11}{unread_topic_advice([reason['reason'] for reason in finding['reasons']])}"

    for owed in document["owed"]:
        yield Line(_describe_owed(**owed), "note     ", "yellow")
    if old_events:
        yield Line(old_events, "note     ", "yellow")
    if document["truncated_topics"]:
        yield Line(describe_truncated(document["truncated_topics"]), "note     ", "yellow")
    if document["rewind"]:
        yield Line(document["rewind"], "to do    ", "yellow")


def _describe_owed(event_type: str, events: int, partly_lost: bool) -> str:
    earlier = formatting.count(events, "event")
    text = f"the handler of {event_type} will first receive {earlier} from before its deployment"
    if partly_lost:
        return f"{text}. Kafka has deleted earlier ones: publish them again with {outboxctl('replay')}"
    return text


def _dead_letters(count: int) -> str:
    return "1 dead letter" if count == 1 else f"{count:,} dead letters"
