"""`outboxctl dead-letters`: list, retry and discard events that failed."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any, Final
from uuid import UUID

import click
import psycopg

from outbox_connectors.errors import AccessDenied, Failed, Refused, UsageError
from outbox_connectors.shared.text.formatting import RunningTotal, count
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers.failures import administration, dead_letter, parked
from outbox_consumers.inbox import schema
from outbox_consumers.inbox.claims import inbox_incomplete, inbox_missing
from outbox_pipeline.cli import Invocation, options, output, pass_invocation
from outbox_pipeline.cli.consumers.consumer_database import InboxTarget, pass_inbox
from outbox_pipeline.cli.options import Entries, FiniteRange, dry_run_option, moment, yes_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.inbox_audit import inbox_session
from outbox_pipeline.servers import Connection

ROWS_AT_ONCE: Final = 20_000

_OPTIONS = (
    click.option("--parked", is_flag=True, help="Select parked events instead of dead letters."),
    click.option("--consumer", metavar="NAME", help="Only events of this consumer."),
    click.option("--type", "event_type", metavar="TYPE", help="Only events of this type."),
    click.option("--key", metavar="TEXT", help="Only events with this key."),
    click.option("--topic", metavar="NAME", help="Only events from this topic. Use '' for jobs without one."),
    click.option("--id", "event_id", type=click.UUID, help="Only the event with this id."),
    click.option("--error", metavar="TEXT", help="Select only events whose error contains this text."),
    click.option(
        "--since", metavar="TIME", help="Select only events that failed at or after this time (ISO 8601)."
    ),
    click.option(
        "--max",
        "limit",
        type=click.IntRange(min=1),
        metavar="N",
        help=f"Maximum number of events. [default: all; {options.PAGE_SIZE} for list and show]",
    ),
)


_dry_run_events = dry_run_option("Show how many events are selected, and change nothing.")


@dataclass(frozen=True, slots=True)
class _Selection:
    """The dead letters or parked events selected by the options, with an open database connection."""

    conn: Connection
    table: str
    wanted: dead_letter.DeadLetterFilter
    parked: bool

    @property
    def noun(self) -> str:
        return "parked event" if self.parked else "dead letter"

    def find(self, limit: int | None = None) -> Entries:
        wanted = replace(self.wanted, limit=limit or self.wanted.limit)
        if self.parked:
            return administration.find(self.conn, wanted, self.table, (dead_letter.PARKED,))
        return administration.find(self.conn, wanted, self.table)

    def pages_to_change(self) -> Iterator[Entries]:
        """Yield the selected events in pages. Raises Refused if --key matches events from several topics."""
        if self.wanted.key is not None:
            unlimited = replace(self, wanted=replace(self.wanted, limit=None))
            topics = {entry["topic"] for page in unlimited.pages() for entry in page}
            _require_one_aggregate(topics, "topics", "--topic")
        return self.pages()

    def pages(self) -> Iterator[Entries]:
        rest, read = self, 0
        while True:
            left = ROWS_AT_ONCE if self.wanted.limit is None else self.wanted.limit - read
            page = rest.find(min(ROWS_AT_ONCE, left))
            if page:
                yield page

            read += len(page)
            if len(page) < ROWS_AT_ONCE or read == self.wanted.limit:
                return
            output.print_progress(RunningTotal(f"{count(read, self.noun)} so far"))
            rest = replace(self, wanted=replace(self.wanted, after=page[-1]["cursor"]))

    def read_list(self) -> CommandResult:
        found, more = options.read_page(self.find, self.wanted.limit)
        rows = [
            [f"{x['last_failed_at']:%Y-%m-%d %H:%M:%S}", x["kind"], x["consumer"], _short(x["event_type"]),
             _short(_text(x["key"]) or "-"), str(x["event_id"]), str(x["attempts"]), x["error"]]
            for x in found
        ]  # fmt: skip
        title = output.hint(f"{self.noun}s of {self.table} in {inbox_session.location(self.conn)}")
        table = output.table(rows, ["FAILED", "KIND", "CONSUMER", "TYPE", "KEY", "ID", "TRIES", "ERROR"])
        return CommandResult([_summary(letter) for letter in found], [title, *table], notes=more)

    def show_whole(self, invocation: Invocation) -> CommandResult:
        found, more = options.read_page(self.find, self.wanted.limit)
        letters = map(_whole, administration.read_whole(self.conn, found, self.table))
        invocation.show(
            CommandResult(letters, _whole_lines(letters))
        )  # reads the payloads, so it needs the session
        return CommandResult(None, (), notes=more)

    def changed(self, ids: list[str], done: str, dry_run: bool) -> CommandResult:
        line = f"{count(len(ids), self.noun)} {'would be ' if dry_run else ''}{done}"
        return CommandResult({done: ids, "applied": not dry_run}, [line])


def _ids(entries: Iterable[dict[str, Any]]) -> list[str]:
    return [str(entry["event_id"]) for entry in entries]


def _require_one_aggregate(places: set[str], noun: str, option: str) -> None:
    if len(places) > 1:
        raise Refused(
            f"this key occurs in {len(places)} {noun}, and so belongs to different aggregates: "
            f"{', '.join(map(repr, sorted(places)))}",
            remedy=f"nothing was changed. Choose one of them with {option}",
        )


def _selecting(command: Callable[..., CommandResult]) -> Callable[..., CommandResult]:
    """Add the options that select events, and pass the command a _Selection instead of their values."""

    @functools.wraps(command)
    def wrapper(*args: Any, target: InboxTarget, **given: Any) -> CommandResult:
        event_id = given.pop("event_id")
        selects_parked = given.pop("parked")
        wanted = dead_letter.DeadLetterFilter(
            given.pop("consumer"),
            given.pop("event_type"),
            given.pop("key"),
            str(event_id) if event_id else None,
            moment(given.pop("since")),
            given.pop("error"),
            given.pop("limit"),
            dead_letter.ListCursor(*options.cursor_numbers(given.pop("after", None) or "0-0-0", 3)),
            topic=given.pop("topic"),
        )
        if target.app is not None and wanted.consumer is None:
            wanted = replace(wanted, consumer=target.app.name, jobs_name=target.jobs_name)

        *_, group, verb = click.get_current_context().command_path.split()
        with _open_session(target.dsn.value, f"{group} {verb}", target.table) as conn:
            return command(*args, _Selection(conn, target.table, wanted, selects_parked), **given)

    for option in reversed(_OPTIONS):
        wrapper = option(wrapper)
    return pass_inbox(wrapper)


@click.group("dead-letters")
def dead_letters() -> None:
    """List, retry and discard the events that a consumer failed to handle.

    These events are called dead letters, or dead jobs if the consumer is a DurableInbox.

    Specify the consumer as MODULE:APP, such as billing:app. If you omit MODULE:APP, the commands act on all
    consumers in the database that --dsn or the PG* variables specify.

    With --parked, the commands act on parked events instead. An event is parked when its handler fails and
    on_failure="park" is set. Dead letters that are being retried are also parked, as are later events with
    the same key as a parked event.
    """


@dead_letters.command("list")
@options.after_option
@_selecting
def list_(selection: _Selection) -> CommandResult:
    """List dead letters and dead jobs, oldest first. Payloads are not read."""
    return selection.read_list()


@dead_letters.command()
@options.after_option
@_selecting
@pass_invocation
def show(invocation: Invocation, selection: _Selection) -> CommandResult:
    """Show dead letters in full, with payload and traceback."""
    return selection.show_whole(invocation)


@dead_letters.command()
@_selecting
@click.option(
    "--rate",
    type=FiniteRange(min=0),
    default=0.0,
    help="Number of events to retry per second. Use 0 for no limit.",
)
@_dry_run_events
def retry(selection: _Selection, rate: float, dry_run: bool) -> CommandResult:
    """Retry dead letters.

    Later events with the same key may have been applied meanwhile, so a retried event can overwrite newer
    state. The events keep their ids, and those with the same key are retried oldest first.

    A running consumer or worker handles the retried events within about a second. An event that fails again
    becomes a dead letter again. With --parked, the events are retried immediately instead of at their next
    scheduled attempt. No later event has passed a parked event.
    """
    if selection.parked:
        return _retry_parked(selection, rate, dry_run)

    ids: list[str] = []
    with selection.conn.transaction():
        for page in selection.pages_to_change():
            ids += _ids(
                page
                if dry_run
                else administration.retry(selection.conn, page, selection.table, rate, len(ids))
            )
    return selection.changed(ids, "retried", dry_run)


def _retry_parked(selection: _Selection, rate: float, dry_run: bool) -> CommandResult:
    if rate:
        raise UsageError("--rate and --parked cannot be used together", remedy="limit the events with --max")

    ids: list[str] = []
    awaited: list[UUID] = []
    with selection.conn.transaction():
        for page in selection.pages_to_change():
            retried = parked.Retried(page) if dry_run else parked.retry(selection.conn, page, selection.table)
            ids += _ids(retried.entries)
            awaited += retried.awaited

    notes = [output.warning_line(parked.Retried((), awaited).describe_waiting())] if awaited else []
    return replace(selection.changed(ids, "retried", dry_run), notes=notes)


@dead_letters.command()
@_selecting
@yes_option
@_dry_run_events
@pass_invocation
def discard(invocation: Invocation, selection: _Selection, yes: bool, dry_run: bool) -> CommandResult:
    """Delete dead letters, or parked events, without handling them.

    The event ids stay in the inbox, so the discarded events are skipped if they arrive again. Any events that
    were blocked by a discarded parked event are then handled.

    If --key matches events from several topics, the command exits with code 7. Add --topic to choose one.
    """
    if dry_run:
        return selection.changed(_ids(chain.from_iterable(selection.pages_to_change())), "discarded", dry_run)

    # Events that fail while the question is open must stay.
    counted = {(entry["kind"], entry["position"]) for page in selection.pages_to_change() for entry in page}
    if counted:
        question = f"Delete {count(len(counted), selection.noun)} permanently? No handler will run."
        invocation.confirm(question, "dead-letters discard", yes=yes)

    ids: list[str] = []
    delete = parked.discard if selection.parked else administration.discard
    with selection.conn.transaction():
        for page in selection.pages():
            confirmed = [entry for entry in page if (entry["kind"], entry["position"]) in counted]
            ids += _ids(delete(selection.conn, confirmed, selection.table))
    return selection.changed(ids, "discarded", dry_run)


@contextmanager
def _open_session(dsn: str, command: str, table: str) -> Iterator[Connection]:
    with inbox_session.connect(dsn, command, table) as conn:
        try:
            yield conn
        except psycopg.errors.UndefinedTable:
            absent = schema.find_missing_tables(conn, (f"{table}_dead_letter", f"{table}_job"))
            raise inbox_missing((*absent, table)[0], inbox_session.location(conn)) from None
        except psycopg.errors.UndefinedColumn as error:
            raise inbox_incomplete(table, error, inbox_session.location(conn)) from None
        except psycopg.errors.InsufficientPrivilege as error:
            raise AccessDenied(
                str(error).splitlines()[0], remedy=f"run {outboxctl('inbox init --grant <this role>')}"
            ) from None
        except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected):
            raise Failed(
                "a selected event is in use, so nothing was changed", remedy="run the command again"
            ) from None


def _whole_lines(letters: Iterable[dict[str, Any]]) -> Lines:
    for letter in letters:
        for name, value in letter.items():
            if name not in ("headers", "traceback"):
                yield f"{name:>16}  {value if value is not None else '-'}"
        for name, value in letter["headers"]:
            yield f"{'header':>16}  {name}: {value if value is not None else '-'}"
        if letter["traceback"] is not None:
            yield f"{'traceback':>16}"
            for line in letter["traceback"].split("\n"):
                yield f"  | {line}"  # the prefix stops untrusted text from imitating a field
        yield ""


def _summary(letter: dict[str, Any]) -> dict[str, Any]:
    whole = _whole(letter)
    return {name: whole[name] for name in whole if name not in ("headers", "payload", "traceback")}


def _whole(letter: dict[str, Any]) -> dict[str, Any]:
    return {
        "kind": letter["kind"],
        "consumer": letter["consumer"],
        "event_id": str(letter["event_id"]),
        "event_type": letter["event_type"],
        "key": _text(letter["key"]),
        "record": f"{letter['topic']}/{letter['partition']}/{letter['offset']}",
        "attempts": letter["attempts"],
        "first_failed_at": letter["first_failed_at"].isoformat(),
        "last_failed_at": letter["last_failed_at"].isoformat(),
        "error": letter["error"],
        "cursor": str(letter["cursor"]),
        "headers": letter["headers"],
        "payload": _text(letter["payload"]),
        "traceback": letter["traceback"],
    }


def _text(value: bytes | None) -> str | None:
    return None if value is None else bytes(value).decode("utf-8", "backslashreplace")


def _short(text: str) -> str:
    return text if len(text) <= 60 else text[:59] + "…"


_id = click.option("--id", "event_id", metavar="ID", help="Only this event.")
_key = click.option("--key", metavar="TEXT", help="Only events of this aggregate id.")
_aggregate_type = click.option("--aggregate-type", metavar="TYPE", help="Only events of this aggregate type.")
_all = click.option("--all", "every", is_flag=True, help="All dead letters.")
_dry_run = dry_run_option("Show the dead letters and change nothing.")


@dead_letters.group("outbox")
def outbox() -> None:
    """List, retry or discard rows that can never be published."""


@outbox.command("list")
@_id
@_key
@click.option(
    "--max",
    "size",
    type=click.IntRange(min=1),
    default=options.PAGE_SIZE,
    show_default=True,
    metavar="N",
    help="Maximum number of dead letters.",
)
@options.after_option
@pass_invocation
def list_rows(
    invocation: Invocation, event_id: str | None, key: str | None, size: int, after: str | None
) -> CommandResult:
    """List dead letters with their causes, oldest failure first."""
    from outbox_pipeline.relay import dead_letters as unpublishable

    cursor = options.cursor_numbers(after or "0-0", 2)
    with invocation.open_pipeline() as pipeline:
        find = partial(
            unpublishable.find, pipeline.conn, pipeline.definition, event_id=event_id, aggregate_id=key
        )
        found, more = options.read_page(
            lambda limit: find(limit=limit, after=cursor, sizes=invocation.json), size
        )
    header = ["FAILED", "TYPE", "KEY", "ID", "TRIES", "BLOCKS", "CAUSE"]
    return CommandResult(found, output.table(map(_row, found), header), notes=more)


def _row(letter: dict[str, Any]) -> list[str]:
    return [
        f"{letter['failed_at']:%Y-%m-%d %H:%M:%S}",
        letter["aggregate_type"] or "-",
        letter["aggregate_id"] or "-",
        letter["id"],
        str(letter["attempts"]),
        "yes" if letter["blocks"] else "no",
        letter["cause"],
    ]


@outbox.command("retry")
@_id
@_key
@_aggregate_type
@_all
@_dry_run
@pass_invocation
def retry_rows(invocation: Invocation, /, **given: Any) -> CommandResult:
    """Move dead letters back to their original positions in the outbox.

    Fix the cause of the failure first.
    """
    return _change(invocation, "retried", yes=True, **given)


@outbox.command("discard")
@_id
@_key
@_aggregate_type
@_all
@_dry_run
@yes_option
@pass_invocation
def discard_rows(invocation: Invocation, /, **given: Any) -> CommandResult:
    """Delete dead letters permanently. This unblocks later events of the same aggregates."""
    return _change(invocation, "discarded", **given)


def _change(
    invocation: Invocation,
    verb: str,
    *,
    event_id: str | None,
    key: str | None,
    aggregate_type: str | None,
    every: bool,
    dry_run: bool,
    yes: bool,
) -> CommandResult:
    from outbox_pipeline.relay import dead_letters as unpublishable

    if not (event_id or key or every):
        raise UsageError("no dead letters are selected", remedy="pass --id, --key or --all")
    with invocation.open_pipeline() as pipeline:
        found = unpublishable.find(pipeline.conn, pipeline.definition, event_id=event_id, aggregate_id=key)
        found = [letter for letter in found if aggregate_type in (None, letter["aggregate_type"] or "")]
        if key is not None:
            types = {letter["aggregate_type"] or "" for letter in found}
            _require_one_aggregate(types, "aggregate types", "--aggregate-type")

        ids = [letter["id"] for letter in found]
        if not dry_run:
            question = f"Delete {len(ids):,} dead letter{'' if len(ids) == 1 else 's'} permanently?"
            invocation.confirm(question, "discard", yes=yes or not ids)
            change = unpublishable.retry if verb == "retried" else unpublishable.discard
            change(pipeline.conn, pipeline.definition, ids)
    counted = output.hint(f"{len(ids)} {'would be ' if dry_run else ''}{verb}")
    return CommandResult({"ids": ids, verb: not dry_run}, [*ids, counted])
