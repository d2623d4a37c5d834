"""`outboxctl trace`: show where an event is, one line for each stage."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import Any

import click

from outbox_connectors.definition import Definition
from outbox_connectors.definition_file.loading import load_all
from outbox_connectors.errors import ExitCode, UsageError
from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.formatting import count, duration
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_consumers.application import account
from outbox_consumers.application.account import ConsumerProgress, InboxEntry, StateReason, StoredConsumer
from outbox_consumers.application.stored_jobs import find_jobs
from outbox_pipeline.cli import Invocation, output, pass_invocation, trace_chain
from outbox_pipeline.cli.consumers.consumer_database import load_audited_consumer
from outbox_pipeline.cli.options import FiniteRange, moment
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.events.trace import Trace, Traces, Wanted, trace
from outbox_pipeline.inbox_audit import inbox_session
from outbox_pipeline.inbox_audit.audited_inbox import AuditedInbox
from outbox_pipeline.inbox_audit.selection import AuditedConsumer
from outbox_pipeline.reconciliation import Outcome
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.kafka.topic_reader import text
from outbox_pipeline.servers.postgres import outbox_shape

Document = dict[str, Any]
_READ = {True: "read", False: "not read yet", None: "not read: the group has no offsets for this topic"}
_OUTCOMES = {
    Outcome.IN_FLIGHT: sentence("in flight, or not compared yet: run {} to compare", outboxctl("status")),
    Outcome.MISSING: sentence("missing: run {} to publish it", outboxctl("recover")),
    Outcome.DELIVERED: sentence(
        "delivered according to the checkpoint, but no record was found: run {}", outboxctl("audit")
    ),
}
_COPIES_SHOWN = 5
MAX_LIMIT = 1000


@click.command("trace")
@click.argument("event_id", metavar="[ID]", required=False)
@click.option("--key", help="Trace the newest events with this aggregate id instead of a single event.")
@click.option(
    "--correlation",
    metavar="ID",
    help="Show the chain of events and jobs with this correlation id, which by default is the id of the "
    "first event. This reads the whole of each outbox and job table.",
)
@click.option("--aggregate-type", metavar="TYPE", help="Only events of this aggregate type.")
@click.option(
    "--since",
    metavar="TIME",
    help="Search only for events at or after this time (ISO 8601). This shortens the search.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, MAX_LIMIT),
    help="Number of events, and of jobs, to trace.  [default: 10, with --correlation 1000]",
)
@click.option(
    "--inbox",
    "inboxes",
    multiple=True,
    metavar="MODULE:APP|DSN|@FILE",
    help="Also look in a consumer's inbox. Specify the consumer's application (module:attribute) or "
    "database (DSN). Repeatable.",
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
    inboxes: tuple[str, ...],
    inbox_table: str | None,
    timeout: float,
    limit: int | None,
    **conditions: Any,
) -> CommandResult:
    """Trace an event from the outbox through Kafka to its consumers.

    Prints one line for each stage, and one for each consumer group listed in watch.groups. Changes nothing.
    An event can be found even after its row was pruned, as long as Kafka retains the record. To follow a
    chain through several services, pass each definition with -f, and each consumer or job queue with --inbox.

    Exits 0 if an event or job was found, 1 if none was found, 5 if an event is missing from Kafka, and 6 if
    Kafka does not respond.
    """
    correlation = conditions["correlation"]
    if [event_id, conditions["key"], correlation].count(None) != 2:
        raise UsageError("pass either an event id, --key or --correlation")
    if inbox_table and not inboxes:
        raise UsageError("--inbox-table needs --inbox", remedy="add --inbox DSN")
    if not _is_text(event_id, *conditions.values()):
        raise UsageError("the id, the key or the aggregate type is not valid text")

    consumers = [
        load_audited_consumer(inbox, inbox_table=inbox_table, needs_topics=False)
        for inbox in dict.fromkeys(inboxes)
    ]
    wanted = Wanted(since=moment(since), limit=limit or (MAX_LIMIT if correlation else 10), **conditions)
    searches, events = list[Traces](), list[Document]()
    for definition in _load_definitions(invocation, consumers):
        searches.append(found := _search(definition, wanted, event_id, timeout))
        events += _documents(definition, found.events, consumers)
    jobs = [job for consumer in consumers for job in _find_jobs(consumer, wanted, event_id)]

    document = {"events": events, "jobs": jobs, "complete": all(found.complete for found in searches)}
    if correlation is not None and (events or jobs):
        document["chain"] = chain = trace_chain.build(events, jobs)
        lines = trace_chain.lines(chain, events, jobs)
    else:
        lines = _lines(events, jobs, searches[0].no_record if searches else "")

    code, notes = _outcome(searches, is_found=bool(events or jobs))
    if correlation is not None:
        notes += map(output.hint, _chain_hints(wanted, searches, jobs))
    return CommandResult(document, lines, code, notes)


def _chain_hints(wanted: Wanted, searches: Sequence[Traces], jobs: Sequence[Document]) -> Iterator[str]:
    if wanted.limit in (
        *Counter(job["consumer"] for job in jobs).values(),
        *(len(one.events) for one in searches),
    ):
        yield f"only the newest {wanted.limit:,} steps of each pipeline and job queue are shown"

    ids = {event.row.correlation_id for found in searches for event in found.events if event.row}
    for other in sorted(filter(None, (ids | {job["correlation_id"] for job in jobs}) - {wanted.correlation})):
        yield excerpt(f"this is only a part of a chain, whose correlation id is {other}")


def _load_definitions(invocation: Invocation, consumers: Sequence[AuditedConsumer]) -> Sequence[Definition]:
    if consumers and all(consumer.is_job_queue for consumer in consumers) and not invocation.has_file:
        return []
    if not invocation.several:
        return [invocation.load_definition()]

    loaded = load_all(invocation.files, os.environ)
    for error in loaded.rejected.values():
        raise error
    return loaded.definitions


def _search(definition: Definition, wanted: Wanted, event_id: str | None, seconds: float) -> Traces:
    with postgres.connect_as_admin(definition, "outboxctl trace") as conn:
        shape = outbox_shape.read(conn, definition.outbox)
        if event_id is not None:
            wanted = replace(wanted, id=shape.parse_id(event_id))
        if wanted.correlation is not None:
            with suppress(UsageError):  # the application has chosen the correlation id
                wanted = replace(wanted, first_id=shape.parse_id(wanted.correlation))
        return trace(conn, definition, wanted, seconds)


def _outcome(searches: Sequence[Traces], *, is_found: bool) -> tuple[ExitCode, list[output.Line]]:
    if errors := [str(found.unreachable) for found in searches if found.unreachable]:
        return ExitCode.UNREACHABLE, list(map(output.error_line, errors))

    hint = "not every record was read, so there may be more: narrow --since or raise --timeout"
    notes = [] if all(found.complete for found in searches) else [output.hint(hint)]
    if any(event.outcome is Outcome.MISSING for found in searches for event in found.events):
        return ExitCode.CRITICAL, notes
    return ExitCode.OK if is_found else ExitCode.FAILED, notes


def _find_jobs(consumer: AuditedConsumer, wanted: Wanted, job_id: str | None) -> Iterator[Document]:
    if wanted.aggregate_type is not None:
        return

    conditions = {name: getattr(wanted, name) for name in ("key", "correlation", "since", "limit")}
    with (
        inbox_session.connect(consumer.dsn.value, "trace", consumer.table) as conn,
        inbox_session.explaining_inbox_errors(conn, consumer.table),
    ):
        jobs = find_jobs(conn, consumer.table, consumer.name, job_id=job_id, **conditions)
    for job in jobs:
        yield asdict(job) | {name: _time(getattr(job, name)) for name in ("added_at", "due_at", "ended_at")}


def _documents(
    definition: Definition, events: Sequence[Trace], consumers: Sequence[AuditedConsumer]
) -> Iterator[Document]:
    readers = [consumer for consumer in consumers if not consumer.is_job_queue]
    states = [_read_inbox_states(consumer, definition, events) for consumer in readers if events]
    for event, *of_inboxes in zip(events, *states, strict=True):
        inbox = [state for of_inbox in of_inboxes for state in of_inbox] if consumers else None
        yield {"pipeline": definition.pipeline} | _document(event, inbox)


def _is_text(*values: object) -> bool:
    given = "".join(value for value in values if isinstance(value, str))
    return given.encode(errors="replace").decode() == given


def _read_inbox_states(
    consumer: AuditedConsumer, definition: Definition, events: Sequence[Trace]
) -> Sequence[list[Document]]:
    with inbox_session.connect(consumer.dsn.value, "trace", consumer.table) as conn:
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


def _lines(events: Sequence[Document], jobs: Sequence[Document], no_record: str) -> Lines:
    if not (events or jobs):
        yield "not found: no such row" + (f"; on Kafka: {no_record}" if no_record else "")
    for event in events:
        named = [event["id"], event["event_type"], event["key"] is not None and f"key {event['key']}"]
        yield excerpt(f"event {'  '.join(filter(None, named))}")
        stages = list(_stages(event, no_record))
        for stage, state in stages:
            yield excerpt(f"  {stage.ljust(max(len(name) for name, _ in stages))}  {state}")
    for job in jobs:
        yield excerpt(f"job {job['id']}  {job['type']}  key {job['key']}".removesuffix("  key "))
        yield excerpt(f"  {trace_chain.describe_job(job)}")


def _stages(event: Document, no_record: str) -> Iterator[tuple[str, str]]:
    row = event["row"]
    if row is None:
        causes = (
            f"pruned, erased, deleted when it was published, or moved by {outboxctl('switch --published')}"
        )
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
        yield f"inbox {one['consumer'] or ''}".strip(), trace_chain.describe_state(one)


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
