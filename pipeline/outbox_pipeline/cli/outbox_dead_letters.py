"""`outboxctl dead-letters outbox`: manage rows that can never be published."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import click
import psycopg
from psycopg.rows import TupleRow

from outbox_connectors.errors import UsageError
from outbox_pipeline.cli import Invocation, output, paging, pass_invocation
from outbox_pipeline.cli.confirmation import confirm
from outbox_pipeline.relay import dead_letters
from outbox_pipeline.servers import postgres

_id = click.option("--id", "event_id", metavar="ID", help="Only this event.")
_key = click.option("--key", metavar="TEXT", help="Only events of this aggregate id.")
_all = click.option("--all", "every", is_flag=True, help="All dead letters.")
_dry_run = click.option("--dry-run", is_flag=True, help="Show the dead letters and change nothing.")


@click.group("outbox")
def outbox() -> None:
    """List, requeue or discard rows that can never be published."""


@outbox.command("list")
@_id
@_key
@click.option(
    "--max",
    "size",
    type=click.IntRange(min=1),
    default=paging.PAGE_SIZE,
    show_default=True,
    metavar="N",
    help="Maximum number of dead letters.",
)
@paging.after_option
@pass_invocation
def list_(
    invocation: Invocation, event_id: str | None, key: str | None, size: int, after: str | None
) -> None:
    """List dead letters with their causes, oldest failure first."""
    cursor = paging.cursor_numbers(after or "0-0", 2)
    with _session(invocation) as conn:
        find = partial(dead_letters.find, conn, invocation.definition(), event_id=event_id, aggregate_id=key)
        paging.print_page(
            lambda limit: find(limit=limit, after=cursor, sizes=invocation.json),
            lambda found: _print_list(invocation, found),
            size,
        )


def _print_list(invocation: Invocation, found: list[dict[str, Any]]) -> None:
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


@outbox.command()
@_id
@_key
@_all
@_dry_run
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_invocation
def discard(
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
    with _session(invocation) as conn:
        found = dead_letters.find(conn, definition, event_id=event_id, aggregate_id=key)
        ids = [letter["id"] for letter in found]
        if not dry_run:
            question = f"Delete {len(ids):,} dead letter{'' if len(ids) == 1 else 's'} permanently?"
            if ask and ids and not confirm(invocation, question, "discard"):
                raise click.Abort
            change = dead_letters.requeue if verb == "requeued" else dead_letters.discard
            change(conn, definition, ids)
    if invocation.json:
        output.json_document({"ids": ids, verb: not dry_run})
        return
    for one in ids:
        output.line(one)
    output.progress(f"{len(ids)} {'would be ' if dry_run else ''}{verb}")


@contextmanager
def _session(invocation: Invocation) -> Iterator[psycopg.Connection[TupleRow]]:
    definition = invocation.definition()
    with postgres.as_admin(definition, "outboxctl dead-letters") as conn:
        yield conn
