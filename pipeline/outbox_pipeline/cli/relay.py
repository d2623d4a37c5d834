"""`outboxctl relay`: publish rows of the outbox to Kafka or RabbitMQ, without Connect."""

from __future__ import annotations

import time
from contextlib import nullcontext
from threading import Event
from typing import Any

import click

from outbox_connectors.errors import ExitCode, UsageError
from outbox_connectors.shared.service.http_port import listen_address
from outbox_connectors.shared.service.signals import Stopping
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import relay
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.options import log_format_option, moved_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.connect import source_database
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.maintenance import relay_maintenance
from outbox_pipeline.relay import dead_letters, other_databases, relay_objects
from outbox_pipeline.relay.health import RelayCounters
from outbox_pipeline.relay.settings import DEFAULT_BATCH, DEFAULT_STRIPES, MAX_BATCH, MAX_STRIPES
from outbox_pipeline.relay.wakeup import Waiter
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.plan import Plan, State
from outbox_pipeline.servers.state import origin


@click.command("relay")
@click.option(
    "--workers", type=click.IntRange(1, 64), default=1, show_default=True, help="Number of worker processes."
)
@click.option(
    "--until-empty",
    is_flag=True,
    help="Exit once all rows committed before startup are published. Rows committed later may remain "
    "unpublished. Exits 4 if events are blocked by dead letters, 5 if events are missing from Kafka, "
    "and 1 if the relay is stopped before it finishes.",
)
@click.option(
    "--on-poison",
    type=click.Choice([choice.value for choice in relay.OnPoison]),
    default=relay.OnPoison.BLOCK_AGGREGATE.value,
    show_default=True,
    help="What to do with a row that can never be published: skip it, hold back the later events of its "
    "aggregate, or stop the relay.",
)
@click.option(
    "--batch",
    type=click.IntRange(1, MAX_BATCH),
    default=DEFAULT_BATCH,
    show_default=True,
    help="Maximum number of events per batch.",
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Serve /health and /metrics of this relay and its workers on this address.",
)
@log_format_option
@click.option(
    "--init", "set_up", is_flag=True, help="Create the relay's tables and topic or exchange, and exit."
)
@click.option(
    "--stripes",
    type=click.IntRange(1, MAX_STRIPES),
    help=f"With --init: number of stripes, which limits the number of workers.  [default: {DEFAULT_STRIPES}]",
)
@click.option("--no-notify", is_flag=True, help="With --init: omit the trigger that notifies the workers.")
@moved_option
@click.option("--dry-run", is_flag=True, help="With --init: show the plan and change nothing.")
@pass_invocation
def relay_(
    invocation: Invocation,
    /,
    on_poison: str,
    listen: str | None,
    set_up: bool,
    stripes: int | None,
    no_notify: bool,
    moved: bool,
    dry_run: bool,
    **given: Any,
) -> CommandResult:
    """Publish rows of the outbox to Kafka or RabbitMQ, without Kafka Connect.

    Each event is published at least once. Apart from duplicates, the events of an aggregate arrive in order.
    Kafka records are identical to Debezium's. Published rows are moved to a history table, unless outbox.rows
    is set to "deleted". The relay compares the history table with Kafka, logs missing events, and prunes old
    rows.

    Several relays can run at once, on one or more machines. They divide the outbox among their workers. After
    SIGTERM or Ctrl-C, the relay finishes the batches in flight and exits.
    """
    if set_up:
        return _init(invocation, stripes, notify=not no_notify, moved=moved, dry_run=dry_run)
    address = listen_address(listen) if listen else None
    if stripes or no_notify or moved or dry_run:
        raise UsageError("--stripes, --no-notify, --moved and --dry-run require --init")
    settings = relay.RelaySettings(on_poison=relay.OnPoison(on_poison), **given)
    why, code, done = _publish(invocation, settings, address)
    output.print_progress(f"the relay ended: {why}")
    line = ", ".join(f"{name.replace('_', ' ')} {n:,}" for name, n in done.document().items())
    return CommandResult(done.document(), [line], code)


def _publish(
    invocation: Invocation, settings: relay.RelaySettings, address: tuple[str, int] | None
) -> tuple[str, ExitCode, RelayCounters]:
    """Run the relay and its maintenance tasks. Return why it stopped, the exit code and the counters."""
    definition = invocation.load_definition()
    stop, waiter, began = Event(), Waiter(), time.monotonic()

    def end() -> None:
        stop.set()
        waiter.wake()

    monitor = other_databases.Monitor(definition, output.print_progress)
    beside = (
        nullcontext(tuple)
        if settings.until_empty
        else relay_maintenance.running(definition, _log, monitor, measure_backlog=address is not None)
    )
    with Stopping(end) as stopping, beside as maintenance:
        done = relay.run(
            definition,
            settings,
            on_progress=output.print_progress,
            stop=stop,
            waiter=waiter,
            listen=address,
            maintenance=maintenance,
        )

    if stopping.received and settings.until_empty:
        return (
            f"{stopping.received}; rows committed before startup may still be unpublished",
            ExitCode.FAILED,
            done,
        )
    if stopping.received:
        return stopping.received, ExitCode.OK, done

    monitor.check()
    why, code = _read_undelivered(invocation, settings, done, began)
    compared = relay_maintenance.run_once(definition, _log).status
    if compared and compared.missing:
        why, code = f"{why}; events that are missing from Kafka: {compared.missing:,}", ExitCode.CRITICAL
    return why, code, done


def _log(line: relay_maintenance.LogLine) -> None:
    (output.print_warning if line.is_warning else output.print_progress)(line.text)


def _read_undelivered(
    invocation: Invocation, settings: relay.RelaySettings, done: RelayCounters, began: float
) -> tuple[str, ExitCode]:
    with invocation.open_pipeline() as pipeline:
        blocked = dead_letters.count_blocked(pipeline.conn, pipeline.definition)
        # The table also contains dead letters from other relays and from killed workers.
        recent = dead_letters.count(pipeline.conn, pipeline.definition, seconds=time.monotonic() - began)
    see = f"see {outboxctl('dead-letters outbox list')}"
    if blocked:
        return f"rows blocked by dead letters: {blocked:,}; {see}", ExitCode.WARNING
    if dead := max(recent, done.dead_letters):
        code = ExitCode.OK if settings.on_poison is relay.OnPoison.SKIP else ExitCode.WARNING
        return f"rows that became dead letters: {dead:,}; {see}", code
    return "no rows committed before startup remain", ExitCode.OK


def _init(
    invocation: Invocation, stripes: int | None, *, notify: bool, moved: bool, dry_run: bool
) -> CommandResult:
    definition = invocation.load_definition()
    with postgres.connect_as_admin(definition, "outboxctl relay", waits_for_locks=True) as conn:
        if not moved:
            source_database.refuse_other_database(conn, definition, None)
        number = stripes or relay_objects.read_current_options(conn, definition).stripes
        options = relay_objects.SetUpOptions(number, notify=notify)
        if dry_run:
            found = relay_objects.plan(conn, definition, options)
        else:
            found = relay_objects.init(conn, definition, options, on_progress=output.print_progress)
            if moved:
                origin.record(conn, definition)

    for risk in destination_of(definition).read_risks():
        output.print_warning(f"{risk.cause}; {risk.next_step}")
    if dry_run:
        return CommandResult(found.document(), _plan_lines(found), found.exit_code)
    return CommandResult(found.document(), [f"outbox {definition.outbox.table} is set up for the relay"])


def _plan_lines(found: Plan) -> Lines:
    for planned in found.objects:
        yield f"{planned.kind} {planned.name}: {planned.state}{': ' + planned.why if planned.why else ''}"
        if planned.state is not State.PRESENT and planned.statement:
            yield from (f"  {line}" for line in planned.statement.split("\n"))
