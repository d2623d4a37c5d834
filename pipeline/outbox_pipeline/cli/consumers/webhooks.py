"""`outboxctl webhooks`: manage the endpoints to which a `Webhooks` application delivers events."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from uuid import UUID

import click

from outbox_connectors.errors import ExitCode, UsageError
from outbox_connectors.shared.text import quantities
from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers.webhooks import Endpoints, Webhooks, webhook_tables
from outbox_consumers.webhooks.endpoints import COPIED
from outbox_pipeline.cli import Invocation, options, output, pass_invocation
from outbox_pipeline.cli.consumers import consumer_database
from outbox_pipeline.cli.consumers.consumer_database import table_option
from outbox_pipeline.cli.output import CommandResult
from outbox_pipeline.cli.secret_options import dsn_option
from outbox_pipeline.inbox_audit import inbox_session

_CELL_BYTES: Final = 160

_name = click.argument("name")
_dry_run = options.dry_run_option()
_secret = click.option(
    "--secret",
    required=True,
    metavar="REFERENCE",
    help="Reference to the signing secret: '${env:NAME}' or '${file:/path}'.",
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
@table_option
@_dry_run
def add(
    name: str,
    url: str,
    events: tuple[str, ...],
    secret: str,
    allow_http: bool,
    replace: bool,
    dsn: str,
    table: str,
    dry_run: bool,
) -> CommandResult:
    """Add the endpoint NAME, which receives events at URL.

    The endpoint receives only events that are queued after you add the endpoint.
    """
    with _open_endpoints(dsn, table, dry_run) as endpoints:
        endpoints.add(name, url, events=events, secret=secret, allow_http=allow_http, replace=replace)
    return _changed(name, f"send {', '.join(events)} to {url}", dry_run, url=url, events=events)


@webhooks.command("list")
@dsn_option
@table_option
def list_(dsn: str, table: str) -> CommandResult:
    """List the endpoints with their state, backlog and last error."""
    with _open_endpoints(dsn, table) as endpoints:
        found = endpoints.status()
    if copied := [endpoint["name"] for endpoint in found if endpoint["state"] == COPIED]:
        output.print_warning(str(webhook_tables.copy_refusal(copied)))
    header = ["ENDPOINT", "STATE", "WAITING", "OLDEST", "DEAD", "EVENTS", "URL", "LAST ERROR"]
    return CommandResult(found, output.table(map(_endpoint_cells, found), header))


@webhooks.command("test")
@_name
@click.option("--app", "reference", required=True, metavar="MODULE:APP", help="The Webhooks application.")
@_dry_run
def send_test(name: str, reference: str, dry_run: bool) -> CommandResult:
    """Send a signed webhook.test event to an endpoint.

    The event is sent even if the endpoint is paused. The command uses the application's database and delivery
    policy. Run this command where the signing secret is available. Exits 1 unless the endpoint responds with
    a 2xx status.
    """
    app = consumer_database.load_application(reference)
    if not isinstance(app, Webhooks):
        raise UsageError(f"{reference} does not send webhooks", remedy="specify a Webhooks application")
    with _open_endpoints(app.dsn.value, app.table) as endpoints:
        url = endpoints.get(name).url
        state = next((row["state"] for row in endpoints.status() if row["name"] == name), "active")
    if state == COPIED:
        raise webhook_tables.copy_refusal([name])
    if state != "active":
        lost = ", and collects no events" if state == "gone" else ""
        resume = outboxctl("webhooks resume {}", name)
        output.print_warning(f"endpoint {name} is {state}{lost}: run {resume}")
    if dry_run:
        return _changed(name, f"send a test event to {url}", dry_run)
    result = app.send_test(name)
    response = {"status": result.status, "seconds": result.seconds, "detail": result.detail}
    word, code = ("delivered", ExitCode.OK) if result.delivered else ("failed", ExitCode.FAILED)
    line = f"{name}: {word} after {result.seconds * 1000:.0f} ms: {result}"
    return CommandResult({"endpoint": name, "delivered": result.delivered, **response}, [line], code)


@webhooks.command()
@_name
@dsn_option
@table_option
@_dry_run
def pause(name: str, dsn: str, table: str, dry_run: bool) -> CommandResult:
    """Stop sending to an endpoint. Events are queued until the endpoint is resumed."""
    with _open_endpoints(dsn, table, dry_run) as endpoints:
        endpoints.pause(name)
    return _changed(name, "pause", dry_run)


@webhooks.command()
@_name
@dsn_option
@table_option
@_dry_run
def resume(name: str, dsn: str, table: str, dry_run: bool) -> CommandResult:
    """Resume sending to an endpoint. Pending deliveries are attempted immediately."""
    with _open_endpoints(dsn, table, dry_run) as endpoints:
        rows = _read_status(endpoints, name)
        if any(row["state"] == COPIED for row in rows):
            raise webhook_tables.copy_refusal([name])
        waiting = _backlog_in(rows)["waiting"]
        endpoints.resume(name)
    return _changed(name, f"resume, with {waiting:,} waiting", dry_run, waiting=waiting)


@webhooks.command()
@_name
@_secret
@click.option(
    "--overlap",
    default="1 day",
    show_default=True,
    metavar="DURATION",
    help="How long to keep signing requests with the old secret as well.",
)
@dsn_option
@table_option
@_dry_run
def rotate(name: str, secret: str, overlap: str, dsn: str, table: str, dry_run: bool) -> CommandResult:
    """Change the signing secret of an endpoint.

    For the time given by --overlap, requests are signed with both the old and the new secret.
    """
    try:
        duration = quantities.duration(overlap)
    except ValueError as error:
        raise UsageError(f"--overlap: {error}", remedy="use a value such as '1 day' or 0s") from None
    with _open_endpoints(dsn, table, dry_run) as endpoints:
        endpoints.rotate(name, secret, duration)
        previous = endpoints.get(name).previous_secret if duration else None
    change = f"sign with {secret}" + (f", and for {overlap} also with {previous}" if previous else "")
    return _changed(name, change, dry_run, secret=secret, previous_secret=previous)


@webhooks.command()
@_name
@options.yes_option
@dsn_option
@table_option
@_dry_run
@pass_invocation
def remove(
    invocation: Invocation, name: str, yes: bool, dsn: str, table: str, dry_run: bool
) -> CommandResult:
    """Delete an endpoint. Its pending deliveries and dead letters are deleted too."""
    with _open_endpoints(dsn, table) as endpoints:
        backlog = _backlog_in(_read_status(endpoints, name))
    change = f"remove, with {backlog['waiting']:,} waiting and {backlog['dead']:,} dead deliveries"
    if not dry_run:
        invocation.confirm(f"{name}: {change}?", "webhooks remove", yes=yes)
        with inbox_session.connect(dsn, "webhooks", table) as conn:  # each step commits separately
            Endpoints(conn, table).remove(name)
    return _changed(name, change, dry_run, **backlog)


@webhooks.command()
@_name
@click.option("--id", "event_id", type=click.UUID, help="Show only the attempts to deliver this event.")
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
@table_option
def deliveries(
    name: str,
    event_id: UUID | None,
    failed: bool,
    size: int,
    after: str | None,
    dsn: str,
    table: str,
) -> CommandResult:
    """Show an endpoint's delivery attempts, newest first."""
    before = options.cursor_numbers(after, 1)[0] if after else None

    def read(limit: int) -> list[dict[str, Any]]:
        with _open_endpoints(dsn, table) as endpoints:
            found = endpoints.attempts(name, event_id=event_id, failed=failed, before=before, limit=limit)
        return [
            row | {"at": row["at"].isoformat(timespec="seconds"), "cursor": str(row["position"])}
            for row in found
        ]

    found, more = options.read_page(read, size)
    columns = ("at", "event_id", "event_type", "attempt", "outcome", "status", "seconds", "detail")
    rows = [[excerpt(str(row[column] or "-"), _CELL_BYTES) for column in columns] for row in found]
    return CommandResult(
        found, output.table(rows, [name.upper().replace("_", " ") for name in columns]), notes=more
    )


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
@table_option
@_dry_run
def retry(name: str, ids: tuple[UUID, ...], dsn: str, table: str, dry_run: bool) -> CommandResult:
    """Send the dead letters of an endpoint again, with the same ids."""
    with _open_endpoints(dsn, table, dry_run) as endpoints:
        queued = endpoints.retry(name, ids)
    change = f"schedule {queued:,} {'event' if queued == 1 else 'events'} to be sent again"
    return _changed(name, change, dry_run, queued=queued)


@contextmanager
def _open_endpoints(dsn: str, table: str, dry_run: bool = False) -> Iterator[Endpoints]:
    with inbox_session.connect(dsn, "webhooks", table) as conn, conn.transaction(force_rollback=dry_run):
        yield Endpoints(conn, table)


def _read_status(endpoints: Endpoints, name: str) -> list[dict[str, Any]]:
    endpoints.get(name)
    return [row for row in endpoints.status() if row["name"] == name]


def _backlog_in(rows: list[dict[str, Any]]) -> dict[str, int]:
    return {column: sum(row[column] for row in rows) for column in ("waiting", "dead")}


def _changed(name: str, change: str, dry_run: bool, **fields: object) -> CommandResult:
    line = f"{name}: would {change}" if dry_run else f"{name}: {change} (applied)"
    return CommandResult({"endpoint": name, "change": change, **fields, "applied": not dry_run}, [line])


def _endpoint_cells(row: dict[str, Any]) -> list[str]:
    oldest = f"{row['oldest_waiting_seconds']:,.0f} s" if row["waiting"] else "-"
    backlog = [f"{row['waiting']:,}", oldest, f"{row['dead']:,}"]
    error = excerpt(row["last_error"], _CELL_BYTES)
    return [row["name"], row["state"], *backlog, ",".join(row["events"]), row["url"], error]
