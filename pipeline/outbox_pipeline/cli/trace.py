"""`outboxctl trace`: show where an event is, one line for each stage."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

import click

from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode, UsageError
from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.formatting import count, duration
from outbox_consumers.application import account
from outbox_consumers.application.account import ConsumerProgress, InboxEntry, StateReason, StoredConsumer
from outbox_pipeline.cli import Invocation, consumer_database, output, pass_invocation
from outbox_pipeline.cli.account import AuditedInbox
from outbox_pipeline.cli.consumer_database import AuditedConsumer, load_audited_consumer
from outbox_pipeline.cli.options import FiniteRange, moment
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.operations.trace import Trace, Wanted, trace
from outbox_pipeline.reconciliation import Outcome
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.kafka.topic_reader import text
from outbox_pipeline.servers.postgres import outbox_shape

Document = dict[str, Any]
_READ = {True: "read", False: "not read yet", None: "not read: the group has no offsets for this topic"}
_OUTCOMES = {
    Outcome.IN_FLIGHT: "in flight, or not compared yet: run outboxctl status to compare",
    Outcome.MISSING: "missing: run outboxctl recover to publish it",
    Outcome.DELIVERED: "delivered according to the checkpoint, but no record was found: run outboxctl audit",
}
_COPIES_SHOWN = 5


@click.command("trace")
@click.argument("event_id", metavar="[ID]", required=False)
@click.option("--key", help="Trace the newest events with this aggregate id instead of a single event.")
@click.option("--aggregate-type", metavar="TYPE", help="Only events of this aggregate type.")
@click.option(
    "--since",
    metavar="TIME",
    help="Search only for events at or after this time (ISO 8601). This shortens the search.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, 1000),
    default=10,
    show_default=True,
    help="With --key: number of events to trace.",
)
@click.option(
    "--inbox",
    metavar="MODULE:APP|DSN|@FILE",
    help="Also look in a consumer's inbox. Specify the consumer's application (module:attribute) or "
    "database (DSN).",
)
@click.option("--inbox-table", help="Name of the inbox table, with or without a schema.  [default: inbox]")
@click.option(
    "--timeout",
    type=FiniteRange(min=0.1),
    default=10.0,
    show_default=True,
    help="Maximum number of seconds to search Kafka.",
)
@pass_invocation
def trace_(
    invocation: Invocation,
    /,
    event_id: str | None,
    since: str | None,
    inbox: str | None,
    inbox_table: str | None,
    timeout: float,
    **conditions: Any,
) -> CommandResult:
    """Trace an event from the outbox through Kafka to its consumers.

    Prints one line for each stage, and one for each consumer group listed in watch.groups. Changes nothing.
    An event can be found even after its row was pruned, as long as Kafka retains the record.

    Exits 0 if an event was found, 1 if no event was found, 5 if an event is missing from Kafka, and 6 if
    Kafka does not respond.
    """
    if (event_id is None) == (conditions["key"] is None):
        raise UsageError("pass either an event id or --key")
    if inbox_table and not inbox:
        raise UsageError("--inbox-table needs --inbox", remedy="add --inbox DSN")
    if not _is_text(event_id, *conditions.values()):
        raise UsageError("the id, the key or the aggregate type is not valid text")
    consumer = load_audited_consumer(inbox, inbox_table=inbox_table) if inbox else None
    definition, start = invocation.load_definition(), moment(since)
    with postgres.connect_as_admin(definition, "outboxctl trace") as conn:
        shape = outbox_shape.read(conn, definition.outbox)
        wanted = Wanted(None if event_id is None else shape.parse_id(event_id), since=start, **conditions)
        found = trace(conn, definition, wanted, timeout)
    inboxes = (
        _read_inbox_states(consumer, definition, found.events) if consumer else [None] * len(found.events)
    )
    events = list(map(_document, found.events, inboxes))
    code, notes = ExitCode.OK if events else ExitCode.FAILED, []
    if any(event.outcome is Outcome.MISSING for event in found.events):
        code = ExitCode.CRITICAL
    if found.unreachable:
        code, notes = ExitCode.UNREACHABLE, [output.error_line(str(found.unreachable))]
    elif not found.complete:
        notes = [
            output.hint("not every record was read, so there may be more: narrow --since or raise --timeout")
        ]
    lines = _lines(events, found.no_record)
    return CommandResult({"events": events, "complete": found.complete}, lines, code, notes)


def _is_text(*values: object) -> bool:
    given = "".join(value for value in values if isinstance(value, str))
    return given.encode(errors="replace").decode() == given


def _read_inbox_states(
    consumer: AuditedConsumer, definition: Definition, events: Sequence[Trace]
) -> Sequence[list[Document] | None]:
    with consumer_database.connect(consumer.dsn.value, "trace", consumer.table) as conn:
        inbox = AuditedInbox(conn, consumer, definition)
        topics = {record.topic for event in events for record in event.records}
        progress = inbox.read_progress(topics)
        readers = inbox.read_consumers(topics)
        return [_read_states(inbox, consumer.name, progress, readers, event) for event in events]


def _read_states(
    inbox: AuditedInbox,
    consumer: str | None,
    progress: ConsumerProgress,
    readers: Sequence[StoredConsumer],
    event: Trace,
) -> list[Document]:
    deliveries = []
    ids: Sequence[bytes] = [event.packed_id]
    if event.message is not None:
        first = inbox.delivery_of(event.message, event.packed_id)
        deliveries = [first._replace(partition=one.partition, offset=one.offset) for one in event.records]
        ids = first.inbox_ids

    entries = sorted(entry for found in inbox.read_entries(ids).values() for entry in found)
    states = [_state_document(entry.consumer, entry.reason, entry) for entry in entries]
    for name, reason in account.decide_for_unclaimed(readers, deliveries, entries).items():
        states.append(_state_document(name, reason))
    if states:
        return states

    # Without a record, nothing shows that the event was delivered.
    return [_state_document(consumer, account.decide(deliveries, (), progress) if deliveries else None)]


def _state_document(
    consumer: str | None, reason: StateReason | None, entry: InboxEntry | None = None
) -> Document:
    return {
        "consumer": consumer,
        "state": reason.state if reason else None,
        "reason": reason,
        "at": _time(entry.at) if entry else None,
        "attempts": entry.attempts if entry else 0,
        "error": entry.error if entry else "",
    }


def _document(event: Trace, inbox: list[Document] | None) -> Document:
    row, first = event.row, next(iter(event.records), None)
    written = event.written_at
    delay = first.written_at - written if first and first.written_at and written else None
    return {
        "id": event.id,
        "key": row.key if row else first and text(first.key),
        "event_type": row.event_type if row else first and first.header("event_type"),
        "row": row
        and asdict(row) | {"occurred_at": _time(row.occurred_at), "relayed_at": _time(row.relayed_at)},
        "records": [
            {"topic": r.topic, "partition": r.partition, "offset": r.offset, "at": _time(r.written_at)}
            for r in event.records
        ],
        "delay_seconds": None if delay is None else max(0.0, delay.total_seconds()),
        "outcome": event.outcome,
        "groups": [{"name": name, "read": read} for name, read in event.groups.items()],
        "inbox": inbox,
    }


def _time(at: datetime | None) -> str | None:
    return at.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z") if at else None


def _lines(events: Sequence[Document], no_record: str) -> Lines:
    if not events:
        yield "not found: no such row" + (f"; on Kafka: {no_record}" if no_record else "")
    for event in events:
        named = [event["id"], event["event_type"], event["key"] is not None and f"key {event['key']}"]
        yield excerpt(f"event {'  '.join(filter(None, named))}")
        stages = list(_stages(event, no_record))
        for stage, state in stages:
            yield excerpt(f"  {stage.ljust(max(len(name) for name, _ in stages))}  {state}")


def _stages(event: Document, no_record: str) -> Iterator[tuple[str, str]]:
    row = event["row"]
    if row is None:
        causes = "pruned, erased, deleted when it was published, or moved by outboxctl switch --published"
        yield "written", f"the row is no longer in the outbox: it was {causes}"
    else:
        parts = [row["occurred_at"], row["transaction"] and f"transaction {row['transaction']}"]
        yield "written", ", ".join(filter(None, [*parts, f"in {row['table']}"]))
    if row and row["refused"]:
        yield "relay", f"dead letter: {row['refused']}"
    elif row and row["relayed_at"]:
        yield "relay", f"published and archived at {row['relayed_at']}"
    if event["records"] or no_record:
        yield "on Kafka", _records(event["records"], event["delay_seconds"]) or no_record
    if event["outcome"]:
        yield "last comparison", _OUTCOMES.get(event["outcome"], event["outcome"].replace("_", " "))
    for group in event["groups"]:
        yield f"group {group['name']}", _READ[group["read"]]
    for one in event["inbox"] or ():
        words = StateReason(one["reason"]).words if one["reason"] else "not in the inbox"
        state = words + (f" at {one['at']}" if one["at"] else "")
        error = " ".join(one["error"].split())
        failure = f" after {count(one['attempts'], 'failed attempt')}: {error}" if error else ""
        yield f"inbox {one['consumer'] or ''}".strip(), state + failure


def _records(records: Sequence[Document], delay: float | None) -> str:
    if not records:
        return ""
    first, *copies = records
    parts = ["{topic} partition {partition} offset {offset}".format(**first)]
    if delay is not None:
        parts.append(f"after {f'{delay * 1000:.0f} ms' if delay < 2 else duration(delay)}")
    parts.append(count(len(records), "copy", "copies"))
    others = ", ".join("{topic}/{partition}/{offset}".format(**one) for one in copies[:_COPIES_SHOWN])
    return ", ".join(parts) + (f" (also {others})" if others else "")
