"""`outboxctl inbox`: manage the table in which a consumer records the events it has handled."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

import click
import psycopg

from outbox_connectors.definition import Partitioning
from outbox_connectors.errors import Refused, UsageError
from outbox_connectors.shared.postgres import table_locks
from outbox_connectors.shared.text import quantities
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import durable, sql
from outbox_consumers.application import account, introspection
from outbox_consumers.application.account import EntryCount, EventState, StateReason
from outbox_consumers.application.receiver import type_text
from outbox_consumers.inbox import discard_index, retention, row_security, schema
from outbox_consumers.inbox.sampling import choose_sample
from outbox_consumers.names.stored_groups import StoredGroup, read_groups
from outbox_consumers.webhooks import Webhooks, webhook_tables
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.consumers import consumer_database
from outbox_pipeline.cli.consumers.consumer_database import InboxTarget, pass_inbox
from outbox_pipeline.cli.consumers.inbox_rename import rename_
from outbox_pipeline.cli.findings import finding_paragraphs
from outbox_pipeline.cli.options import Entries, dry_run_option, moment, yes_option
from outbox_pipeline.cli.output import CommandResult, Line, Lines
from outbox_pipeline.inbox_audit import inbox_session
from outbox_pipeline.inbox_audit.repairs import Repairs
from outbox_pipeline.servers import postgres

# The states that can be counted from the tables alone. The other states require an audit, which reads Kafka.
_STORED_STATES: Final = (EventState.APPLIED, EventState.WAITING, EventState.DEAD_LETTER, EventState.DISCARDED)
MIN_SAMPLE_BLOCKS = 8192  # 64 MB, or about a million ids


@click.group()
def inbox() -> None:
    """Create, inspect and maintain a consumer's inbox table.

    Specify the consumer as MODULE:APP, such as billing:app. If MODULE:APP is optional and you omit it, the
    command uses the database that --dsn or the PG* variables specify.
    """


inbox.add_command(rename_)


@inbox.command()
@pass_inbox
@click.option(
    "--grant",
    "roles",
    multiple=True,
    metavar="ROLE",
    help="Grant this role the privileges that a consumer needs. Repeatable.",
)
@click.option(
    "--consumer",
    "consumers",
    multiple=True,
    metavar="NAME",
    help="Restrict the roles given with --grant to this consumer's rows. Repeatable.",
)
@click.option(
    "--durable", "with_jobs", is_flag=True, help="Also create the job table for DurableInbox workers."
)
@click.option("--webhooks", is_flag=True, help="Also create the webhook tables. Implies --durable.")
@click.option(
    "--partition",
    type=click.Choice([partitioning.value for partitioning in Partitioning]),
    default=Partitioning.NONE.value,
    show_default=True,
    help="How to partition a new inbox. With daily partitions, old ids are removed with DROP TABLE instead "
    "of DELETE. The drawback is that pg_restore --clean fails on the database.",
)
@click.option(
    "--moved",
    is_flag=True,
    help="Confirm that this database replaces the one in which the webhook endpoints were added, after a "
    "move, restore or major upgrade. Never use this option on a copy for staging. Implies --webhooks.",
)
@dry_run_option()
@click.option(
    "--sql",
    "as_sql",
    is_flag=True,
    help="Print the SQL instead of running it. Daily partitions are not included.",
)
def init(
    target: InboxTarget,
    roles: tuple[str, ...],
    consumers: tuple[str, ...],
    with_jobs: bool,
    webhooks: bool,
    partition: str,
    moved: bool,
    dry_run: bool,
    as_sql: bool,
) -> CommandResult:
    """Create the inbox table in the consumer's database. Running the command again changes nothing."""
    if consumers and not roles:
        raise UsageError("--consumer requires --grant", remedy="add --grant ROLE")

    table = target.table
    webhooks = webhooks or moved or isinstance(target.app, Webhooks)
    with_jobs = with_jobs or webhooks or isinstance(target.app, durable.DurableInbox)
    daily_from = datetime.now(UTC).date() if partition == Partitioning.DAILY else None
    todo = schema.steps(table, roles, daily_from=daily_from)
    if with_jobs:
        todo += durable.steps(table, roles)
    if webhooks:
        todo += webhook_tables.steps(table, roles) + ((webhook_tables.move_step(table),) if moved else ())
        consumers += (webhook_tables.CONSUMER,) if consumers else ()
    if as_sql:
        todo += row_security.steps(table, roles, consumers, jobs=with_jobs)
        statements = [column.migration.removesuffix(";") for _, column in schema.added_columns(todo)]
        statements += [step.statement for step in schema.without_days(todo)]
        lines = [line for one in statements for line in f"{one.rstrip()};".split("\n")]
        return CommandResult({"statements": statements}, lines)
    with inbox_session.connect(target.dsn.value, "inbox init", table) as conn:
        if "." not in table and (other := schema.find_in_later_schema(conn, table)):
            raise Refused(
                f"table {table} is in schema {other}, but new tables would be created in an earlier schema "
                "of this role's search_path, where an empty inbox would hide it",
                remedy=f"pass --table {other}.{table}",
            )
        existing = schema.find_existing(conn, table, todo)
        columns = schema.find_missing_columns(conn, todo)
        todo += row_security.steps(
            table, roles, consumers, jobs=with_jobs or not durable.missing(conn, table)
        )

        def set_up() -> None:
            if not dry_run:
                schema.apply(conn, todo)
            if consumers:
                row_security.check_roles(conn, table, roles)

        tables = list(sql.tables(table).values())
        with _set_up_errors():
            if not dry_run:  # the columns come first, because a new index may need one
                add_columns = partial(schema.apply, conn, columns)
                table_locks.run(conn, tables, add_columns, on_progress=output.print_progress)
                schema.build_indexes(conn, table, todo, output.print_progress)
            table_locks.run(conn, tables, set_up, on_progress=output.print_progress)
            if not dry_run:
                discard_index.build(conn, table, output.print_progress)
    return _initialized(columns + todo, existing, dry_run)


@inbox.command()
@pass_inbox
def status(target: InboxTarget) -> CommandResult:
    """Show the processing status of each consumer's events.

    Lists dead letters, parked events, unknown types and events that the code cannot read, with a suggested
    next step for each. Also shows partitions, jobs, and how far back the inbox keeps event ids. If the table
    is larger than 64 MB, the numbers of applied events and finished jobs are estimated from a sample.

    Exits 4 for a warning, such as a dead letter. Use outboxctl audit --inbox
    to find unread and missing events.
    """
    table = target.table
    with inbox_session.open_inbox_session(target.dsn.value, "inbox status", table) as conn:
        parts = retention.read_partitions(conn, table)
        sample = choose_sample(conn, table, MIN_SAMPLE_BLOCKS)
        who = retention.read_receipt_times(conn, table, sample)
        counts = account.count_entries(conn, table, sample)
        incompatible = account.count_incompatible(conn, table)
        lacks_index = not sample.is_whole and not discard_index.exists(conn, table)
        groups = read_groups(conn, table)
        window = retention.read_window_start(conn, table)
        forgotten = retention.read_last_forgotten(conn, table)
        job_sample = choose_sample(conn, f"{table}_job", MIN_SAMPLE_BLOCKS)
        states = durable.states(conn, table, sample=job_sample)
        workers = {} if durable.missing(conn, table) else durable.workers(conn, table)

    counts = [entries for entries in counts if target.includes(entries.consumer)]
    groups = [group for group in groups if target.includes(group.consumer)]
    find_reference = partial(consumer_database.find_reference, target)
    incompatible = {name: events for name, events in incompatible.items() if target.includes(name)}
    repairs = Repairs(target.options, groups, datetime.now(UTC))
    findings = [*repairs.of_incompatible(incompatible), *repairs.of_tables(counts, find_reference)]
    document = {
        "table": table,
        "forgotten_before": retention.day_of(UUID(bytes=window)).isoformat() if window else None,
        "last_forgotten": forgotten,
        "percent_read": {"inbox": sample.percent, "jobs": job_sample.percent},
        "consumers": _consumers(who, counts, groups, incompatible),
        "partitions": [{"name": p.name, "day": p.day, "bytes": p.bytes, "rows": p.rows} for p in parts],
        "parked": _parked(counts),
        "queues": [queue for queue in _queues(states, workers) if target.includes(queue["consumer"])],
        "findings": [finding.document() for finding in findings],
    }
    lines = [*_status_lines(document), *finding_paragraphs(findings)]
    if lacks_index:
        slow = "the inbox was read in full, because it has no index of discarded ids"
        lines.append(output.hint(f"{slow}: run {outboxctl('inbox init')} again, as the owner of the inbox"))
    return CommandResult(document, lines, findings=findings)


def _consumers(
    claims: Entries,
    counts: Sequence[EntryCount],
    groups: Sequence[StoredGroup],
    incompatible: Mapping[str, int],
) -> Entries:
    claimed = {row["consumer"]: row for row in claims}
    consumers = []
    for name in sorted({entries.consumer for entries in counts} | {group.consumer for group in groups}):
        states = dict.fromkeys(_STORED_STATES, 0)
        for entries in counts:
            if entries.consumer == name:
                states[entries.reason.state] += entries.events

        its_groups = [group for group in groups if group.consumer == name]
        skipped = {type_text(one) for group in its_groups for one in group.unknown_types}
        owed = {type_text(one) for group in its_groups for one in group.owed_types}
        handled = {event_type for group in its_groups for event_type in group.handlers}
        consumers.append(
            {
                "consumer": name,
                "events": sum(states.values()),
                "states": states,
                "unknown_types": sorted(skipped | (owed - handled)),
                "incompatible": incompatible.get(name, 0),
                "first_received": claimed.get(name, {}).get("first_received"),
                "last_received": claimed.get(name, {}).get("last_received"),
            }
        )
    return consumers


def _number(count: int, *, is_estimate: bool) -> str:
    return f"about {float(f'{count:.2g}'):,.0f}" if is_estimate else f"{count:,}"


def _consumer_row(consumer: dict[str, Any], *, is_sampled: bool) -> list[str]:
    counts = [_number(consumer["events"], is_estimate=is_sampled)]
    for state, events in consumer["states"].items():
        counts.append(_number(events, is_estimate=is_sampled and state is EventState.APPLIED))
    times = [consumer["first_received"], consumer["last_received"]]
    return [consumer["consumer"], *counts, *(f"{at:%Y-%m-%d %H:%M}" if at else "-" for at in times)]


def _status_lines(status: dict[str, Any]) -> Lines:
    header = ["CONSUMER", "EVENTS", *(state.words.upper() for state in _STORED_STATES), "FIRST", "LAST"]
    percent = status["percent_read"]["inbox"]
    yield from output.table(
        [_consumer_row(one, is_sampled=percent < 100) for one in status["consumers"]], header
    )
    if percent < 100:
        yield (
            f"EVENTS, APPLIED, FIRST and LAST come from a sample of {percent:.0f}% of the inbox, "
            "so consumers with few events may be missing"
        )
    yield ""
    rows = [
        [p["name"], str(p["day"] or "other ids"), f"{p['rows']:,}", f"{p['bytes'] / 1e6:.1f} MB"]
        for p in status["partitions"]
    ]
    if rows:
        yield from output.table(rows, ["PARTITION", "DAY", "ROWS", "SIZE"])
        yield ""
    since = status["forgotten_before"]
    expired = f"the inbox no longer keeps the ids of events created before {since}"
    yield f"expired: {expired}" if since else "expired: nothing yet"
    for entry in status["last_forgotten"]:
        yield f"forgotten on {entry['at']:%Y-%m-%d %H:%M} by {entry['by']}: {entry['detail']}"
    for queue in status["queues"]:
        yield ""
        yield f"jobs of {queue['consumer']}, {queue['workers']} workers running"
        rows = []
        for name, count in queue["states"].items():
            is_estimate = name == "done" and status["percent_read"]["jobs"] < 100
            rows.append(
                [name, _number(count["jobs"], is_estimate=is_estimate), f"{count['oldest_seconds']:,.0f} s"]
            )
        yield from output.table(rows, ["STATE", "JOBS", "OLDEST"])


def _parked(counts: Sequence[EntryCount]) -> Entries:
    return [
        {"consumer": one.consumer, "events": one.events, "oldest_seconds": round(one.oldest_seconds, 3)}
        for one in counts
        if one.reason is StateReason.PARKED
    ]


def _queues(states: dict[str, dict[str, durable.Count]], workers: dict[str, int]) -> Entries:
    return [
        {
            "consumer": consumer,
            "workers": workers.get(consumer, 0),
            "states": {
                state: {"jobs": count.jobs, "oldest_seconds": round(count.oldest, 3)}
                for state, count in states.get(consumer, {}).items()
            },
        }
        for consumer in sorted({*states, *workers})
        if not consumer.endswith(sql.PARKED_SUFFIX)
    ]


@inbox.command()
@click.argument("reference", metavar="MODULE:APP")
@click.option(
    "--retention",
    "duration",
    metavar="DURATION",
    help="How long to keep ids, for example '14 days'. Must be at least the topics' retention time.",
)
@click.option(
    "--also",
    multiple=True,
    metavar="NAME",
    help="Also expire the ids stored under this consumer name, such as a name used only with "
    "claim(). Repeatable.",
)
@dry_run_option()
def maintain(reference: str, duration: str | None, also: tuple[str, ...], dry_run: bool) -> CommandResult:
    """Remove expired ids from an inbox.

    An id expires when its event is too old for Kafka to deliver it again. By default, ids are kept one day
    longer than retention.ms plus segment.ms of the topics that APP reads. The ids of other consumers are
    kept. Running consumers remove expired ids automatically. If the inbox has daily partitions, run this
    command as the table's owner, because the command also creates the upcoming partitions and drops expired
    ones.
    """
    app = consumer_database.load_application(reference)
    window = introspection.read_id_window(app, _duration(duration) if duration else None)
    pruned = 0
    with inbox_session.open_inbox_session(app.dsn.value, "inbox maintain", app.table) as conn:
        partitions = retention.read_partitions(conn, app.table)
        names = (*introspection.maintained_names(app), *also)
        todo = retention.plan(partitions, datetime.now(UTC), window, names)
        todo = retention.spare_others(conn, app.table, todo)
        if not dry_run:
            pruned = retention.maintain(conn, app.table, todo)
    made, dropped = [day.isoformat() for day in todo.create], [p.name for p in todo.drop]
    seconds, would = window.total_seconds() if window else None, "would be " if dry_run else ""

    lines = [f"window: {seconds / 86400:g} days" if seconds else "window: unlimited"]
    if partitions:
        lines.append(f"daily partitions {would}created: {', '.join(made) or 'none'}")
        lines.append(f"partitions {would}dropped: {', '.join(dropped) or 'none'}")
    if not dry_run:
        lines.append(f"old rows deleted: {pruned}")

    document = {"window_seconds": seconds, "created": made, "dropped": dropped, "pruned": pruned}
    return CommandResult({**document, "applied": not dry_run}, lines)


@inbox.command()
@pass_inbox
@click.option("--consumer", metavar="NAME", help="Name of the consumer. Required without MODULE:APP.")
@click.option(
    "--reason", required=True, metavar="TEXT", help="Reason, recorded in the inbox's journal table."
)
@click.option("--id", "ids", type=click.UUID, multiple=True, help="Id of an event to forget. Repeatable.")
@click.option(
    "--since",
    metavar="TIME",
    help="Forget events whose id has a timestamp at or after this time (ISO 8601).",
)
@click.option(
    "--until", metavar="TIME", help="Forget events whose id has a timestamp before this time (ISO 8601)."
)
@yes_option
@click.option("--dry-run", is_flag=True, help="Show how many events are selected, and change nothing.")
@pass_invocation
def forget(
    invocation: Invocation,
    target: InboxTarget,
    consumer: str | None,
    reason: str,
    ids: tuple[UUID, ...],
    since: str | None,
    until: str | None,
    yes: bool,
    dry_run: bool,
) -> CommandResult:
    """Remove the ids of handled events from the inbox.

    When Kafka delivers these events again, for example after outboxctl replay, the consumer handles them
    again. --since and --until select only UUIDv7 ids, because other ids contain no timestamp. Use --id to
    select other ids.
    """
    if consumer is None:
        if target.app is None:
            raise UsageError("no consumer is selected", remedy="pass MODULE:APP or --consumer NAME")
        consumer = target.app.name
    if ids and (since or until):
        raise UsageError(
            "--id cannot be combined with --since or --until", remedy="select events by id or by time"
        )
    if not (ids or since or until):
        raise UsageError("no events are selected", remedy="pass --id, or --since and --until")
    limits = {"since": moment(since), "until": moment(until, "--until")}
    invocation.confirm(f"Let {consumer} handle these events again?", "inbox forget", yes=yes or dry_run)
    with (
        inbox_session.open_inbox_session(target.dsn.value, "inbox forget", target.table) as conn,
        conn.transaction(force_rollback=dry_run),
    ):
        forgotten = retention.forget(conn, target.table, consumer, reason, ids=ids, **limits)
    lines: list[str | Line] = [f"{forgotten} events {'would be ' if dry_run else ''}forgotten"]
    if forgotten != len(ids):
        kept = "dead letters, parked events and unfinished jobs are never forgotten: retry or discard them"
        lines.append(output.hint(kept))
    if forgotten:
        again = (
            f"these events are not redelivered automatically. Republish them with {outboxctl('replay')}, or "
            f"stop the consumer and run {outboxctl('rewind')}"
        )
        lines.append(output.hint(again))
    return CommandResult({"forgotten": forgotten, "applied": not dry_run}, lines)


def _duration(text: str) -> timedelta:
    try:
        return quantities.duration(text)
    except ValueError as error:
        raise UsageError(f"--retention: {error}", remedy="use a value such as '14 days'") from None


@contextmanager
def _set_up_errors() -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        if_denied = "print the statements with --sql, and have the schema's owner run them"
        raise postgres.failure(error, if_denied=if_denied, remedy="") from error


def _initialized(todo: tuple[schema.Step, ...], existing: set[schema.Step], dry_run: bool) -> CommandResult:
    objects, lines, would = [], [], "would be " if dry_run else ""
    for step in todo:
        state = "present" if step in existing else "missing"
        objects.append({"kind": step.kind, "name": step.name, "state": state, "statement": step.statement})
        done = "created" if step.kind in (*schema.RELATIONS, "column") else "set"
        lines.append(f"{step.kind} {step.name}: {state if step in existing else would + done}")
    return CommandResult({"objects": objects, "applied": not dry_run}, lines)
