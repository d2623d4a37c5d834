"""`outboxctl audit`: compare the outbox with its topics."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import click

from outbox_connectors.definition import Definition
from outbox_connectors.errors import UsageError
from outbox_connectors.findings import Finding
from outbox_connectors.shared.text import formatting
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_consumers import sql
from outbox_consumers.application.account import Account, EventState, StateReason, sees_all_entries
from outbox_consumers.application.receiver import type_text
from outbox_consumers.handlers.database import find_qualified_name
from outbox_pipeline.auditing import audit
from outbox_pipeline.auditing.audit import audit_confirms
from outbox_pipeline.auditing.spool import open_spool
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.consumers import consumer_database
from outbox_pipeline.cli.consumers.consumer_database import load_audited_consumer
from outbox_pipeline.cli.findings import finding_paragraphs
from outbox_pipeline.cli.options import FiniteRange, moment, since_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.inbox_audit.audited_inbox import AuditedInbox, DeliveredEvents
from outbox_pipeline.inbox_audit.repairs import Repairs
from outbox_pipeline.inbox_audit.selection import AuditedConsumer
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import outbox_shape, trust

SHOWN = 20
SHOWN_OF_STATE = 5
_NEEDS_REPAIR = sentence("the pipeline needs to be repaired. Run {}", outboxctl("recover"))
_TOO_EARLY = sentence("it was recorded after the audit started. Run {} again", outboxctl("audit"))


@click.command("audit")
@since_option
@click.option(
    "--inbox",
    "reference",
    metavar="MODULE:APP|DSN|@FILE",
    help="Also check a consumer's inbox. Specify the consumer's application (module:attribute) or database "
    "(DSN).",
)
@click.option(
    "--inbox-table",
    help="Name of the inbox table, with or without a schema.  [default: inbox]",
)
@click.option("--consumer", metavar="NAME", help="With --inbox: check only the events of this consumer.")
@click.option(
    "--topic",
    "topics",
    multiple=True,
    metavar="NAME",
    help="With --inbox: a topic that the consumer reads, or a pattern that starts with ^. Repeatable.",
)
@click.option(
    "--type",
    "types",
    multiple=True,
    metavar="TYPE",
    help="With --inbox: an event type that the consumer handles. Repeatable.",
)
@click.option(
    "--id-scope",
    metavar="NAME",
    help="With --inbox: the namespace that the consumer uses for event ids that are not UUIDs (its id_scope "
    "setting). Pass '' for no namespace.  [default: the topic]",
)
@click.option(
    "--settle",
    type=FiniteRange(min=0),
    default=10.0,
    show_default=True,
    help="Seconds to wait for events to be delivered or processed before reporting them.",
)
@pass_invocation
def audit_(
    invocation: Invocation, /, since: str | None, reference: str | None, settle: float, **of_inbox: Any
) -> CommandResult:
    """Compare the event ids in the outbox, the topics and an inbox.

    Exits 5 if an event is missing from the topics, or if a hanging Kafka transaction blocks consumers. Exits
    4 if the delivery of an event could not be verified, or if an event is still waiting for the relay or is a
    dead letter.

    With --inbox, also reports what the consumer did with each delivered event. Exits 5 if an event is missing
    from the inbox. Exits 4 if an event is a dead letter, has an unknown type or has not been processed yet.

    The exit code is 4 instead of 5 if all the missing events may still arrive, because the publisher or the
    consumer may only be lagging.

    The audit records which events are missing from the topics, so that outboxctl status reports them until
    they are found or written off.

    With RabbitMQ, the audit cannot read the queues. Instead, an event is treated as missing if it is a dead
    letter, or if the broker returned it or did not confirm it. The inbox is compared with the rows that the
    relay has archived.
    """
    if reference is None and any(of_inbox.values()):
        raise UsageError("the options that describe a consumer require --inbox", remedy="add --inbox DSN")
    consumer = None if reference is None else load_audited_consumer(reference, **of_inbox)
    definition = invocation.load_definition()
    invocation.require("--topic", of_inbox["topics"])
    begin = moment(since)
    with ExitStack() as opened:
        pipeline = opened.enter_context(invocation.open_pipeline(waits_for_locks=False))

        def compare(deliveries: DeliveredEvents | None) -> audit.AuditReport:
            if definition.has_kafka:
                return audit.audit(pipeline, since=begin, deliveries=deliveries, settle_seconds=settle)
            return audit_confirms(
                pipeline, since=begin, deliveries=deliveries, types=of_inbox["types"], settle_seconds=settle
            )

        if consumer is None:
            report = compare(None)
            document = report.document() | {"applied": None, "account": None}
            return CommandResult(document, audit_lines(report), report.outcome, findings=report.findings)

        inbox = _open_inbox(consumer, definition, opened)
        delivered = DeliveredEvents(inbox, opened.enter_context(open_spool()))
        report = compare(delivered)
        account = delivered.await_account(settle)
        ids = _read_listed_ids(pipeline, account)
        refusal = inbox.find_refusal()

    if consumer.reference:
        options = consumer_database.application_options(consumer.reference, table=of_inbox["inbox_table"])
    else:
        options = consumer_database.inbox_options(consumer.dsn.value, consumer.table, consumer.given_dsn)
    repairs = Repairs(options, inbox.groups, datetime.now(UTC), consumer.reference, refusal)
    findings = list(repairs.of_account(account))
    document = {
        "applied": account.count(EventState.APPLIED),
        "account": _account_document(consumer, account, ids, findings),
    }
    return CommandResult(
        report.document() | document,
        [
            *audit_lines(report),
            *_account_lines(consumer, report, account, ids),
            *finding_paragraphs(findings),
        ],
        report.outcome,
        map(output.warning_line, _account_warnings(inbox, account)),
        findings=[*report.findings, *findings],
    )


def _open_inbox(consumer: AuditedConsumer, definition: Definition, opened: ExitStack) -> AuditedInbox:
    """Connect to the consumer's database and return its inbox.

    The connection is closed when `opened` exits. Raises Refused if reading the inbox could run code written
    by an untrusted role, and UsageError if the role cannot see all the consumers that are to be audited.
    """
    conn = opened.enter_context(
        postgres.connect(consumer.dsn, application_name="outboxctl audit", given_as=postgres.CONSUMER_DSN)
    )
    schema, _, name = find_qualified_name(conn, consumer.table).rpartition(".")
    table = f"{schema or 'public'}.{name}"
    postgres.administer(conn)
    trust.refuse_first(
        trust.find_untrusted(conn, [one.as_string(None) for one in sql.tables(table).values()])
    )

    inbox = AuditedInbox(conn, replace(consumer, table=table), definition)
    if len({group.consumer for group in inbox.groups}) > 1 and not sees_all_entries(conn, table):
        raise UsageError(
            f"table {table} is shared by several consumers, but the current role cannot read the events of "
            "all of them",
            remedy="add --consumer NAME",
        )
    return inbox


def _read_listed_ids(pipeline: Pipeline, account: Account) -> dict[EventState, list[str]]:
    shape = outbox_shape.read(pipeline.conn, pipeline.definition.outbox)
    return {
        state: audit.read_id_texts(pipeline.conn, shape, account.listed.get(state, ()))
        for state in EventState
        if not state.is_settled
    }


def _account_document(
    consumer: AuditedConsumer,
    account: Account,
    ids: Mapping[EventState, list[str]],
    findings: Sequence[Finding],
) -> dict[str, object]:
    return {
        "consumer": consumer.name,
        "events": account.counts.total(),
        "states": {state: account.count(state) for state in EventState},
        "reasons": dict(account.counts),
        "ids": ids,
        "unknown_types": {type_text(name): events for name, events in account.unknown_types.items()},
        "findings": [finding.document() for finding in findings],
    }


def _account_lines(
    consumer: AuditedConsumer,
    report: audit.AuditReport,
    account: Account,
    ids: Mapping[EventState, list[str]],
) -> Lines:
    shown = [state for state in EventState if state is not EventState.TOO_OLD or account.count(state)]
    counts = "  ".join(f"{state.words} {account.count(state):,}" for state in shown)
    yield f"{consumer.name or 'inbox'}: {counts}"
    if rowless := report.pruned + report.unexpected:
        yield (
            f"these counts include {formatting.count(report.delivered, 'delivered event')} and "
            f"{formatting.count(rowless, 'event')} found in Kafka but not in the outbox"
        )
    for state, listed in ids.items():
        yield from id_lines(state.words, listed, account.count(state), SHOWN_OF_STATE)


def _account_warnings(inbox: AuditedInbox, account: Account) -> Iterator[str]:
    if set(account.counts) == {StateReason.PASSED_OVER}:
        yield "the consumer handles none of the delivered events. Check its topics and event types"
    if inbox.offsets_problem and account.counts[StateReason.NOT_IN_THE_INBOX]:
        yield (
            "events that the consumer has not read yet are reported as missing, because the consumer "
            f"group's offsets could not be read: {inbox.offsets_problem}"
        )


def audit_lines(report: audit.AuditReport, prefix: str = "") -> Lines:
    """Yield the lines of an audit report: `prefix` and the counts, then the first ids and any warnings."""
    always = {"written": report.written, "delivered": report.delivered, "missing": report.missing}
    if not report.limits:
        always |= {"duplicated": report.duplicated, "unexpected": report.unexpected}
    others = {
        "waiting": report.waiting,
        "pruned": report.pruned,
        "superseded": report.superseded,
        "unknown": report.unknown,
        "written off": report.written_off,
    }
    counts = always | {name: count for name, count in others.items() if count}
    yield prefix + "  ".join(f"{name} {count:,}" for name, count in counts.items())
    yield from filter(None, (report.limits, *report.reasons))
    if report.unexpected:
        yield (
            f"unexpected: {formatting.count(report.unexpected, 'event')} found in Kafka but not in the "
            "outbox. This can happen after an erasure, a database restore or the replacement of a poller, or "
            "if another outbox shares the topic. No events are lost. Records older than outbox.retention are "
            "counted as pruned instead"
        )
    yield from id_lines("missing", report.missing_ids, report.missing)
    yield from id_lines("unknown", report.unknown_ids, report.unknown)
    if report.in_flight:
        yield output.warning_line(
            f"{report.in_flight:,} of the missing events may still arrive, because the publisher has not "
            f"confirmed them. See {outboxctl('status')}"
        )
    if report.waiting:
        waiting = formatting.count(report.waiting, "event is", "events are")
        yield output.warning_line(f"{waiting} still waiting in the outbox. {report.why_waiting}")
    if report.unknown:
        yield output.warning_line(
            f"could not verify the delivery of {formatting.count(report.unknown, 'event')}. The outbox "
            "keeps the rows of such events. To publish the events, run "
            f"{outboxctl('recover --include-unknown')}. To accept that they may be lost, run "
            f"{outboxctl('write-off --only-unknown')}"
        )
    if report.dead_letters:
        yield output.warning_line(
            f"the counts above exclude {formatting.count(report.dead_letters, 'dead letter')} that could "
            f"not be published. See {outboxctl('dead-letters outbox list')}"
        )
    for gap in report.gaps:
        why = _NEEDS_REPAIR if gap.needs_repair else report.why_open or _TOO_EARLY
        yield output.warning_line(f"{gap}. This gap is still open because {why}")
    yield from finding_paragraphs(report.findings)


def id_lines(what: str, ids: Sequence[str], count: int, shown: int = SHOWN) -> Lines:
    """Yield one line for each of the first `shown` ids. `count` is the total number of ids."""
    yield from (f"{what} {one}" for one in ids[:shown])
    if len(ids) > shown:
        yield f"and {count - shown:,} more {what}. Use --json to list them"
