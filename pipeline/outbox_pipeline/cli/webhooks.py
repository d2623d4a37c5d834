"""`outboxctl webhooks`: manage the endpoints to which a `Webhooks` application delivers events."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from uuid import UUID

import click

from outbox_connectors.errors import ExitCode, UsageError
from outbox_connectors.shared.text import quantities
from outbox_connectors.shared.text.escaping import excerpt
from outbox_consumers import application
from outbox_consumers.inbox.claims import DEFAULT_TABLE
from outbox_consumers.webhooks import Endpoints, Webhooks
from outbox_pipeline.cli import Invocation, consumer_database, options, output, pass_invocation
from outbox_pipeline.cli.confirmation import confirm
from outbox_pipeline.cli.secret_options import dsn_option

_CELL_BYTES: Final = 160

_name = click.argument("name")
_table = click.option("--table", default=DEFAULT_TABLE, show_default=True, help="Name of the inbox table.")
_dry_run = click.option("--dry-run", is_flag=True, help="Show what would be done and change nothing.")
_secret = click.option(
    "--secret",
    required=True,
    metavar="REFERENCE",
    help="Where the workers find the signing secret: '${env:NAME}' or '${file:/path}'.",
)


@click.group()
def webhooks() -> None:
    """Manage webhook endpoints and their deliveries.

    `outboxctl inbox init --webhooks` creates the tables. `outboxctl consume` runs the application that sends
    the webhooks.
    """


@webhooks.command()
@_name
@click.argument("url")
@click.option(
    "--event",
    "events",
    required=True,
    multiple=True,
    metavar="TYPE",
    help="Event type, or * for all. Repeatable.",
)
@_secret
@click.option("--allow-http", is_flag=True, help="Accept a URL without TLS.")
@click.option("--replace", is_flag=True, help="Change the URL and event types of an existing endpoint.")
@dsn_option
@_table
@_dry_run
@pass_invocation
def add(
    invocation: Invocation,
    name: str,
    url: str,
    events: tuple[str, ...],
    secret: str,
    allow_http: bool,
    replace: bool,
    dsn: str,
    table: str,
    dry_run: bool,
) -> None:
    """Add the endpoint NAME, which receives events at URL.

    The endpoint receives only events that are queued after it was added.
    """
    with _endpoints(dsn, table, dry_run) as endpoints:
        endpoints.add(name, url, events=events, secret=secret, allow_http=allow_http, replace=replace)
    _report(invocation, name, f"send {', '.join(events)} to {url}", dry_run, url=url, events=events)


@webhooks.command("list")
@dsn_option
@_table
@pass_invocation
def list_(invocation: Invocation, dsn: str, table: str) -> None:
    """List the endpoints with their state, backlog and last error."""
    with _endpoints(dsn, table) as endpoints:
        found = endpoints.status()
    if invocation.json:
        output.json_document(found)
        return
    header = ["ENDPOINT", "STATE", "WAITING", "OLDEST", "DEAD", "EVENTS", "URL", "LAST ERROR"]
    output.table([_endpoint_cells(row) for row in found], header)


@webhooks.command("test")
@_name
@click.option("--app", "reference", required=True, metavar="MODULE:APP", help="The Webhooks application.")
@_dry_run
@pass_invocation
def send_test(invocation: Invocation, name: str, reference: str, dry_run: bool) -> int:
    """Send a signed webhook.test event to an endpoint.

    The event is sent even if the endpoint is paused. Uses the application's database and delivery policy. Run
    this command where the signing secret is available. Exits 1 unless the endpoint responds with a 2xx
    status.
    """
    sys.path.insert(0, str(Path.cwd()))
    app = application.load(reference)
    if not isinstance(app, Webhooks):
        raise UsageError(f"{reference} does not send webhooks", remedy="name a Webhooks application")
    with _endpoints(app.dsn.value, app.table) as endpoints:
        url = endpoints.get(name).url
        state = next((row["state"] for row in endpoints.status() if row["name"] == name), "active")
    if state != "active":
        lost = ", and collects no events" if state == "gone" else ""
        output.warning(f"endpoint {name} is {state}{lost}: run outboxctl webhooks resume {name}")
    if dry_run:
        _report(invocation, name, f"send a test event to {url}", dry_run)
        return ExitCode.OK
    result = app.send_test(name)
    if invocation.json:
        response = {"status": result.status, "seconds": result.seconds, "detail": result.detail}
        output.json_document({"endpoint": name, "delivered": result.delivered, **response})
    else:
        word = "delivered" if result.delivered else "failed"
        output.line(f"{name}: {word} after {result.seconds * 1000:.0f} ms: {result}")
    return ExitCode.OK if result.delivered else ExitCode.FAILED


@webhooks.command()
@_name
@dsn_option
@_table
@_dry_run
@pass_invocation
def pause(invocation: Invocation, name: str, dsn: str, table: str, dry_run: bool) -> None:
    """Stop sending to an endpoint. Its events wait until it is resumed."""
    with _endpoints(dsn, table, dry_run) as endpoints:
        endpoints.pause(name)
    _report(invocation, name, "pause", dry_run)


@webhooks.command()
@_name
@dsn_option
@_table
@_dry_run
@pass_invocation
def resume(invocation: Invocation, name: str, dsn: str, table: str, dry_run: bool) -> None:
    """Resume sending to an endpoint. Its waiting deliveries are tried at once."""
    with _endpoints(dsn, table, dry_run) as endpoints:
        waiting = _backlog(endpoints, name)["waiting"]
        endpoints.resume(name)
    _report(invocation, name, f"resume, with {waiting:,} waiting", dry_run, waiting=waiting)


@webhooks.command()
@_name
@_secret
@click.option(
    "--overlap",
    default="1 day",
    show_default=True,
    metavar="DURATION",
    help="How long requests are also signed with the old secret.",
)
@dsn_option
@_table
@_dry_run
@pass_invocation
def rotate(
    invocation: Invocation, name: str, secret: str, overlap: str, dsn: str, table: str, dry_run: bool
) -> None:
    """Change the signing secret of an endpoint.

    For the time given by --overlap, requests are signed with both the old and the new secret.
    """
    try:
        duration = quantities.duration(overlap)
    except ValueError as error:
        raise UsageError(f"--overlap: {error}", remedy="write '1 day' or 0s") from None
    with _endpoints(dsn, table, dry_run) as endpoints:
        endpoints.rotate(name, secret, duration)
        previous = endpoints.get(name).previous_secret if duration else None
    change = f"sign with {secret}" + (f", and for {overlap} also with {previous}" if previous else "")
    _report(invocation, name, change, dry_run, secret=secret, previous_secret=previous)


@webhooks.command()
@_name
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@dsn_option
@_table
@_dry_run
@pass_invocation
def remove(invocation: Invocation, name: str, yes: bool, dsn: str, table: str, dry_run: bool) -> None:
    """Delete an endpoint. Its waiting deliveries and dead letters are deleted too."""
    with _endpoints(dsn, table) as endpoints:
        backlog = _backlog(endpoints, name)
    change = f"remove, with {backlog['waiting']:,} waiting and {backlog['dead']:,} dead deliveries"
    if not dry_run:
        if not yes and not confirm(invocation, f"{name}: {change}?", "webhooks remove"):
            raise click.Abort
        with consumer_database.connect(dsn, "webhooks", table) as conn:  # each step commits by itself
            Endpoints(conn, table).remove(name)
    _report(invocation, name, change, dry_run, **backlog)


@webhooks.command()
@_name
@click.option("--id", "event_id", type=click.UUID, help="Only the attempts to deliver this event.")
@click.option("--failed", is_flag=True, help="Only the attempts that failed.")
@click.option(
    "--max",
    "size",
    type=click.IntRange(1, 100_000),
    default=options.PAGE_SIZE,
    show_default=True,
    help="Number of attempts to show.",
)
@options.after_option
@dsn_option
@_table
@pass_invocation
def deliveries(
    invocation: Invocation,
    name: str,
    event_id: UUID | None,
    failed: bool,
    size: int,
    after: str | None,
    dsn: str,
    table: str,
) -> None:
    """Show an endpoint's delivery attempts, newest first."""
    before = options.cursor_numbers(after, 1)[0] if after else None

    def read(limit: int) -> list[dict[str, Any]]:
        with _endpoints(dsn, table) as endpoints:
            found = endpoints.attempts(name, event_id=event_id, failed=failed, before=before, limit=limit)
        return [
            row | {"at": row["at"].isoformat(timespec="seconds"), "cursor": str(row["position"])}
            for row in found
        ]

    options.print_page(read, output.json_document if invocation.json else _show_attempts, size)


@webhooks.command()
@_name
@click.option(
    "--id",
    "ids",
    type=click.UUID,
    multiple=True,
    help="Send only this event, even if it was already delivered. Repeatable.",
)
@dsn_option
@_table
@_dry_run
@pass_invocation
def redeliver(
    invocation: Invocation, name: str, ids: tuple[UUID, ...], dsn: str, table: str, dry_run: bool
) -> None:
    """Send the dead letters of an endpoint again, with the same ids."""
    with _endpoints(dsn, table, dry_run) as endpoints:
        queued = endpoints.redeliver(name, ids)
    change = f"schedule {queued:,} {'event' if queued == 1 else 'events'} for redelivery"
    _report(invocation, name, change, dry_run, queued=queued)


@contextmanager
def _endpoints(dsn: str, table: str, dry_run: bool = False) -> Iterator[Endpoints]:
    """Yield an Endpoints object inside a transaction that is rolled back if `dry_run` is set."""
    with consumer_database.connect(dsn, "webhooks", table) as conn, conn.transaction(force_rollback=dry_run):
        yield Endpoints(conn, table)


def _backlog(endpoints: Endpoints, name: str) -> dict[str, int]:
    endpoints.get(name)
    rows = [row for row in endpoints.status() if row["name"] == name]
    return {column: sum(row[column] for row in rows) for column in ("waiting", "dead")}


def _report(invocation: Invocation, name: str, change: str, dry_run: bool, **fields: object) -> None:
    if invocation.json:
        output.json_document({"endpoint": name, "change": change, **fields, "applied": not dry_run})
    else:
        output.line(f"{name}: would {change}" if dry_run else f"{name}: {change} (applied)")


def _endpoint_cells(row: dict[str, Any]) -> list[str]:
    oldest = f"{row['oldest_waiting_seconds']:,.0f} s" if row["waiting"] else "-"
    backlog = [f"{row['waiting']:,}", oldest, f"{row['dead']:,}"]
    error = excerpt(row["last_error"], _CELL_BYTES)
    return [row["name"], row["state"], *backlog, ",".join(row["events"]), row["url"], error]


def _show_attempts(found: list[dict[str, Any]]) -> None:
    columns = ("at", "event_id", "event_type", "attempt", "outcome", "status", "seconds", "detail")
    rows = [[excerpt(str(row[column] or "-"), _CELL_BYTES) for column in columns] for row in found]
    output.table(rows, [column.upper().replace("_", " ") for column in columns])
