"""`outboxctl dead-letters` and `parked`: list, retry and discard events that failed."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import click
import psycopg
from psycopg.rows import TupleRow

from outbox_connectors.errors import AccessDenied, Failed, UsageError
from outbox_consumers.failures import administration, dead_letter, parked
from outbox_consumers.inbox import schema
from outbox_consumers.inbox.claims import DEFAULT_TABLE, inbox_missing
from outbox_pipeline.cli import (
    Invocation,
    consumer_database,
    options,
    output,
    pass_invocation,
)
from outbox_pipeline.cli.confirmation import confirm
from outbox_pipeline.cli.options import FiniteRange, moment
from outbox_pipeline.cli.secret_options import dsn_option
from outbox_pipeline.relay import dead_letters as unpublishable
from outbox_pipeline.servers import postgres

_PARKED = (dead_letter.PARKED,)
_OPTIONS = (
    dsn_option,
    click.option("--table", default=DEFAULT_TABLE, show_default=True, help="Name of the inbox table."),
    click.option("--consumer", metavar="NAME", help="Only events of this consumer."),
    click.option("--type", "event_type", metavar="TYPE", help="Only events of this type."),
    click.option("--key", metavar="TEXT", help="Only events with this key."),
    click.option("--id", "event_id", type=click.UUID, help="Only the event with this id."),
    click.option("--error", metavar="TEXT", help="Only events whose error contains this text."),
    click.option("--since", metavar="TIME", help="Only events that failed at or after this time (ISO 8601)."),
    click.option(
        "--max",
        "limit",
        type=click.IntRange(min=1),
        metavar="N",
        help=f"Maximum number of events. [default: all; {options.PAGE_SIZE} for list and show]",
    ),
    options.after_option,
)


def _filters(command: Callable[..., None]) -> Callable[..., None]:
    """Decorate a command with the options that filter dead letters or parked events.

    The command receives the filter values as a DeadLetterFilter in its `wanted` argument.
    """

    @functools.wraps(command)
    def wrapper(
        *args: Any,
        consumer: str | None,
        event_type: str | None,
        key: str | None,
        event_id: object,
        error: str | None,
        since: str | None,
        limit: int | None,
        after: str | None,
        **kwargs: Any,
    ) -> None:
        wanted = dead_letter.DeadLetterFilter(
            consumer,
            event_type,
            key,
            str(event_id) if event_id else None,
            None if since is None else moment(since),
            error,
            limit,
            dead_letter.ListCursor(*options.cursor_numbers(after or "0-0-0", 3)),
        )
        command(*args, wanted=wanted, **kwargs)

    for option in reversed(_OPTIONS):
        wrapper = option(wrapper)
    return wrapper


@click.group("dead-letters")
def dead_letters() -> None:
    """List, retry (redrive) and discard the events that a consumer failed to handle.

    These events are called dead letters, or dead jobs if the consumer is a DurableInbox.
    """


@dead_letters.command("list")
@_filters
@pass_invocation
def list_(invocation: Invocation, dsn: str, table: str, wanted: dead_letter.DeadLetterFilter) -> None:
    """List dead letters and dead jobs, oldest first. Reads no payloads."""
    with _session(dsn, "dead-letters list", table) as conn:
        options.print_page(
            lambda limit: administration.find(conn, replace(wanted, limit=limit), table),
            lambda found: _print_list(invocation, found, f"dead letters of {_inbox(conn, table)}"),
            wanted.limit,
        )


def _print_list(invocation: Invocation, found: list[dict[str, Any]], title: str) -> None:
    if invocation.json:
        output.json_document([_summary(letter) for letter in found])
        return
    rows = [
        [f"{x['last_failed_at']:%Y-%m-%d %H:%M:%S}", x["kind"], x["consumer"], _short(x["event_type"]),
         _short(_text(x["key"]) or "-"), str(x["event_id"]), str(x["attempts"]), _short(x["error"])]
        for x in found
    ]  # fmt: skip
    output.progress(title)
    output.table(rows, ["FAILED", "KIND", "CONSUMER", "TYPE", "KEY", "ID", "TRIES", "ERROR"])


@dead_letters.command()
@_filters
@pass_invocation
def show(invocation: Invocation, dsn: str, table: str, wanted: dead_letter.DeadLetterFilter) -> None:
    """Show dead letters in full: record, error, headers and payload."""
    with _session(dsn, "dead-letters show", table) as conn:
        options.print_page(
            lambda limit: administration.find(conn, replace(wanted, limit=limit), table),
            lambda found: _print_whole(invocation, administration.read_whole(conn, found, table)),
            wanted.limit,
        )


def _print_whole(invocation: Invocation, found: Iterable[dict[str, Any]]) -> None:
    if invocation.json:
        output.json_array(map(_whole, found))
        return
    for letter in found:
        for name, value in _whole(letter).items():
            if name != "headers":
                output.line(f"{name:>16}  {value if value is not None else '-'}")
        for name, value in letter["headers"]:
            output.line(f"{'header':>16}  {name}: {value if value is not None else '-'}")
        output.line()


@dead_letters.command()
@_filters
@click.option("--rate", type=FiniteRange(min=0), default=0.0, help="Events per second; 0 means all at once.")
@click.option("--dry-run", is_flag=True, help="Show how many dead letters are selected, and change nothing.")
@pass_invocation
def redrive(
    invocation: Invocation,
    dsn: str,
    table: str,
    wanted: dead_letter.DeadLetterFilter,
    rate: float,
    dry_run: bool,
) -> None:
    """Retry dead letters. They keep their event ids and their order per key.

    A running consumer or worker handles them within about a second. An event that fails again becomes a dead
    letter again.
    """
    with _session(dsn, "dead-letters redrive", table) as conn, conn.transaction():
        found = administration.find(conn, wanted, table)
        if not dry_run and found:
            administration.redrive(conn, found, table, rate)
    _say(invocation, found, "dead letters", "redriven", dry_run)


@dead_letters.command()
@_filters
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--dry-run", is_flag=True, help="Show how many dead letters are selected, and change nothing.")
@pass_invocation
def discard(
    invocation: Invocation,
    dsn: str,
    table: str,
    wanted: dead_letter.DeadLetterFilter,
    yes: bool,
    dry_run: bool,
) -> None:
    """Delete dead letters.

    The ids of their events stay in the inbox, so these events are skipped if they arrive again.
    """
    with _session(dsn, "dead-letters discard", table) as conn:
        found = administration.find(conn, wanted, table)
        if found and not dry_run:
            question = f"Delete {len(found)} dead letters permanently?"
            if not yes and not confirm(invocation, question, "dead-letters discard"):
                raise click.Abort
            with conn.transaction():
                administration.discard(conn, found, table)
    _say(invocation, found, "dead letters", "discarded", dry_run)


@click.group("parked")
def parked_events() -> None:
    """List, retry and discard parked events.

    An event is parked if its handler failed with on_failure="park", if it was redriven, or if it waits behind
    such an event of the same key.
    """


@parked_events.command("list")
@_filters
@pass_invocation
def list_parked(invocation: Invocation, dsn: str, table: str, wanted: dead_letter.DeadLetterFilter) -> None:
    """List parked events, in order per key. Reads no payloads."""
    with _session(dsn, "parked list", table) as conn:
        options.print_page(
            lambda limit: administration.find(conn, replace(wanted, limit=limit), table, _PARKED),
            lambda found: _print_list(invocation, found, f"parked events of {_inbox(conn, table)}"),
            wanted.limit,
        )


@parked_events.command("show")
@_filters
@pass_invocation
def show_parked(invocation: Invocation, dsn: str, table: str, wanted: dead_letter.DeadLetterFilter) -> None:
    """Show parked events in full, with headers and payload."""
    with _session(dsn, "parked show", table) as conn:
        options.print_page(
            lambda limit: administration.find(conn, replace(wanted, limit=limit), table, _PARKED),
            lambda found: _print_whole(invocation, administration.read_whole(conn, found, table)),
            wanted.limit,
        )


@parked_events.command("retry")
@_filters
@click.option("--dry-run", is_flag=True, help="Show how many events are selected, and change nothing.")
@pass_invocation
def retry_parked(
    invocation: Invocation, dsn: str, table: str, wanted: dead_letter.DeadLetterFilter, dry_run: bool
) -> None:
    """Retry parked events now. They keep their order per key.

    A running consumer handles them within about a second.
    """
    with _session(dsn, "parked retry", table) as conn, conn.transaction():
        found = administration.find(conn, wanted, table, _PARKED)
        if not dry_run:
            parked.retry(conn, found, table)
    _say(invocation, found, "parked events", "retried", dry_run)


@parked_events.command("discard")
@_filters
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--dry-run", is_flag=True, help="Show how many events are selected, and change nothing.")
@pass_invocation
def discard_parked(
    invocation: Invocation,
    dsn: str,
    table: str,
    wanted: dead_letter.DeadLetterFilter,
    yes: bool,
    dry_run: bool,
) -> None:
    """Delete parked events without handling them. Later events of their keys follow.

    Their ids stay in the inbox, so these events are skipped if they arrive again.
    """
    with _session(dsn, "parked discard", table) as conn:
        found = administration.find(conn, wanted, table, _PARKED)
        if found and not dry_run:
            question = f"Delete {len(found)} parked events permanently? They have not been handled."
            if not yes and not confirm(invocation, question, "parked discard"):
                raise click.Abort
            with conn.transaction():
                found = parked.discard(conn, found, table)
    _say(invocation, found, "parked events", "discarded", dry_run)


@contextmanager
def _session(dsn: str, command: str, table: str) -> Iterator[psycopg.Connection]:
    with consumer_database.connect(dsn, command, table) as conn:
        try:
            yield conn
        except psycopg.errors.UndefinedTable:
            absent = schema.missing_tables(conn, (f"{table}_dead_letter", f"{table}_job"))
            raise inbox_missing((*absent, table)[0], consumer_database.location(conn)) from None
        except psycopg.errors.InsufficientPrivilege as error:
            raise AccessDenied(
                str(error).splitlines()[0], remedy="run outboxctl inbox init --grant <this role>"
            ) from None
        except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected):
            raise Failed(
                "a selected event is in use, so nothing was changed", remedy="run the command again"
            ) from None


def _inbox(conn: psycopg.Connection, table: str) -> str:
    return f"{table} in {consumer_database.location(conn)}"


def _say(invocation: Invocation, found: list[dict[str, Any]], what: str, done: str, dry_run: bool) -> None:
    if invocation.json:
        output.json_document({done: [str(x["event_id"]) for x in found], "applied": not dry_run})
        return
    output.line(f"{len(found)} {what} " + (f"would be {done}" if dry_run else done))


def _summary(letter: dict[str, Any]) -> dict[str, Any]:
    whole = _whole(letter)
    return {name: whole[name] for name in whole if name not in ("headers", "payload")}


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
    }


def _text(value: bytes | None) -> str | None:
    return None if value is None else bytes(value).decode("utf-8", "backslashreplace")


def _short(text: str) -> str:
    return text if len(text) <= 60 else text[:59] + "…"


_id = click.option("--id", "event_id", metavar="ID", help="Only this event.")
_key = click.option("--key", metavar="TEXT", help="Only events of this aggregate id.")
_all = click.option("--all", "every", is_flag=True, help="All dead letters.")
_dry_run = click.option("--dry-run", is_flag=True, help="Show the dead letters and change nothing.")


@dead_letters.group("outbox")
def outbox() -> None:
    """List, requeue or discard rows that can never be published."""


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
) -> None:
    """List dead letters with their causes, oldest failure first."""
    cursor = options.cursor_numbers(after or "0-0", 2)
    with _outbox_session(invocation) as conn:
        find = partial(unpublishable.find, conn, invocation.definition(), event_id=event_id, aggregate_id=key)
        options.print_page(
            lambda limit: find(limit=limit, after=cursor, sizes=invocation.json),
            lambda found: _print_rows(invocation, found),
            size,
        )


def _print_rows(invocation: Invocation, found: list[dict[str, Any]]) -> None:
    if invocation.json:
        output.json_document(found)
        return
    output.table(
        [_row(letter) for letter in found], ["FAILED", "TYPE", "KEY", "ID", "TRIES", "BLOCKS", "CAUSE"]
    )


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


@outbox.command()
@_id
@_key
@_all
@_dry_run
@pass_invocation
def requeue(
    invocation: Invocation, event_id: str | None, key: str | None, every: bool, dry_run: bool
) -> None:
    """Move dead letters back to their original positions in the outbox.

    Fix the cause of the failure first.
    """
    _change(invocation, event_id, key, every, dry_run, verb="requeued")


@outbox.command("discard")
@_id
@_key
@_all
@_dry_run
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_invocation
def discard_rows(
    invocation: Invocation, event_id: str | None, key: str | None, every: bool, dry_run: bool, yes: bool
) -> None:
    """Delete dead letters permanently. This unblocks later events of the same aggregates."""
    _change(invocation, event_id, key, every, dry_run, verb="discarded", ask=not yes)


def _change(
    invocation: Invocation,
    event_id: str | None,
    key: str | None,
    every: bool,
    dry_run: bool,
    *,
    verb: str,
    ask: bool = False,
) -> None:
    if not (event_id or key or every):
        raise UsageError("no dead letters are selected", remedy="give --id, --key or --all")
    definition = invocation.definition()
    with _outbox_session(invocation) as conn:
        found = unpublishable.find(conn, definition, event_id=event_id, aggregate_id=key)
        ids = [letter["id"] for letter in found]
        if not dry_run:
            question = f"Delete {len(ids):,} dead letter{'' if len(ids) == 1 else 's'} permanently?"
            if ask and ids and not confirm(invocation, question, "discard"):
                raise click.Abort
            change = unpublishable.requeue if verb == "requeued" else unpublishable.discard
            change(conn, definition, ids)
    if invocation.json:
        output.json_document({"ids": ids, verb: not dry_run})
        return
    for one in ids:
        output.line(one)
    output.progress(f"{len(ids)} {'would be ' if dry_run else ''}{verb}")


@contextmanager
def _outbox_session(invocation: Invocation) -> Iterator[psycopg.Connection[TupleRow]]:
    definition = invocation.definition()
    with postgres.as_admin(definition, "outboxctl dead-letters") as conn:
        yield conn
