"""`outboxctl watch`: monitor a pipeline, keep its slot advancing and maintain its outbox table."""

from __future__ import annotations

import signal
import threading
import time
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import closing
from dataclasses import asdict
from functools import partial
from types import FrameType
from typing import NoReturn

import click
import psycopg
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, Refused, UsageError
from outbox_connectors.shared.service import background_thread
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.options import FiniteRange
from outbox_pipeline.cli.output import Result
from outbox_pipeline.cli.secret_options import notify_option
from outbox_pipeline.connect import heartbeats
from outbox_pipeline.connect.heartbeats import HeartbeatCheck
from outbox_pipeline.servers import lsn, postgres
from outbox_pipeline.watch.actions import ticker as heartbeat

STOP_SECONDS = 2.0  # how long to wait for the tickers to close their sessions


@click.command()
@click.option(
    "--interval",
    type=FiniteRange(0.5, 3600),
    default=2.0,
    show_default=True,
    help="Seconds between two samples.",
)
@click.option(
    "--serve",
    metavar="HOST:PORT",
    default="",
    help="Serve /metrics, /healthz, /status.json and an HTML status page.",
)
@click.option(
    "--on-change",
    metavar="CMD",
    default="",
    help="Run this shell command at each change of verdict, with the status as JSON on its stdin.",
)
@notify_option
@click.option(
    "--repeat",
    metavar="DURATION",
    default="4h",
    show_default=True,
    help="Report an unresolved problem again at this interval.",
)
@click.option(
    "--observe/--no-observe",
    default=None,
    help="--observe writes nothing: no ticks, no partitions, no pruning. --no-observe allows these writes. "
    "The default is --observe if outboxctl apply did not create the connector.",
)
@click.option("--no-tick", is_flag=True, help="Send no ticks, because another process sends them.")
@click.option(
    "--maintenance/--no-maintenance",
    default=None,
    help="Create partitions and prune old rows (maintenance). On by default, except for adopted pipelines.",
)
@click.option(
    "--maintenance-every",
    metavar="DURATION",
    default="6h",
    show_default=True,
    help="Interval between maintenance runs of the outbox.",
)
@click.option(
    "--restart-failed",
    is_flag=True,
    help="Restart a task that has FAILED, with increasing delays, at most six times in a row.",
)
@click.option("--dry-run", is_flag=True, help="With --restart-failed: only report what would be restarted.")
@click.option("--no-history", is_flag=True, help="Neither read nor write the file with earlier samples.")
@click.option("--tick-only", is_flag=True, help="Send the ticks that keep the slot moving, and nothing else.")
@click.option("--once", is_flag=True, help="With --tick-only: send one tick and exit.")
@pass_invocation
def watch(
    invocation: Invocation,
    interval: float,
    serve: str,
    on_change: str,
    notify: str,
    repeat: str,
    observe: bool | None,
    no_tick: bool,
    maintenance: bool | None,
    maintenance_every: str,
    restart_failed: bool,
    dry_run: bool,
    no_history: bool,
    tick_only: bool,
    once: bool,
) -> Result:
    """Monitor the pipeline and keep its slot moving, until SIGTERM or Ctrl-C.

    Reports each change of verdict, as a live view on a terminal and as log lines otherwise. Waits for
    unavailable servers. Given a folder or several -f options, watches all of those pipelines.

    Sends a tick every `watch.ticker`. A tick is a row in the table <outbox>_heartbeat that advances an idle
    slot and measures the latency from commit to Kafka. Ticks are sent only if the connector captures that
    table and its topic exists; without the topic the connector would hang.

    Runs maintenance at --maintenance-every intervals: creates the coming week's partitions if the outbox is
    partitioned by day, and prunes rows older than outbox.keep. Maintenance failures are only logged.

    If outboxctl apply did not create the connector, ticks and maintenance are off; --no-observe enables them.

    --restart-failed restarts a failed task after 10 s, doubling the delay each time up to 5 minutes. Each
    attempt is logged and reported. It gives up after six attempts; the count resets once the task has run for
    10 minutes. A restart is postponed while `connectors restart --failed` would refuse it as unsafe. A task
    is never restarted if it failed on an oversized message, or if outboxctl apply did not create its
    connector.

    Maintenance needs the privileges of the table's owner.
    """
    observe = _observes(invocation, observe, writes=bool(maintenance or restart_failed or tick_only))
    _check_options(observe, restart_failed=restart_failed, dry_run=dry_run, tick_only=tick_only, once=once)
    if not tick_only:
        from outbox_pipeline.cli import live  # imports rich and the HTTP server

        return live.run(
            invocation,
            interval_seconds=interval,
            serve=serve,
            on_change=on_change,
            notify_url=notify,
            repeat=repeat,
            tick=not no_tick,
            observe=observe,
            maintenance=maintenance,
            maintenance_every=maintenance_every,
            keep_history=not no_history,
            restart_failed=restart_failed,
            dry_run=dry_run,
        )
    return _tick_only(invocation, once, observe)


def _observes(invocation: Invocation, given: bool | None, *, writes: bool) -> bool | None:
    if invocation.observes and (given is False or writes):
        raise UsageError("without a definition file, watch only observes", remedy="leave out that option")
    return invocation.observes or given


def _check_options(
    observe: bool | None, *, restart_failed: bool, dry_run: bool, tick_only: bool, once: bool
) -> None:
    if once and not tick_only:
        raise UsageError("--once requires --tick-only")
    if observe and tick_only:
        raise UsageError("--observe and --tick-only cannot be used together")
    if dry_run and not restart_failed:
        raise UsageError("--dry-run requires --restart-failed")
    if restart_failed and (observe or tick_only):
        raise UsageError("--restart-failed cannot be used with --observe or --tick-only")


def _tick_only(invocation: Invocation, once: bool, observe: bool | None) -> Result:
    invocation.refuse_for_several({"--tick-only": True})
    definition = invocation.definition()
    invocation.require("--tick-only")
    if definition.watch.ticker is None:
        raise UsageError(
            "watch.ticker is off: the connector sends its own heartbeat",
            where=definition.source,
            remedy="set watch.ticker: 10s and run apply, or do not run watch --tick-only",
        )
    shards = [(shard, heartbeat.Ticks()) for shard in definition.shards]
    if once:
        sent = [background_thread.start(partial(_tick_once, *shard, observe)) for shard in shards]
        for tick in wait(sent).done:  # let every shard finish before raising the error of any one shard
            tick.result()
    else:
        _tick_until_stopped(shards, definition.watch.ticker.total_seconds(), observe)
    counts = [one for _, one in shards]
    ticks = heartbeat.Ticks(
        sum(one.sent for one in counts), sum(one.failed for one in counts), counts[-1].last_lsn
    )
    line = f"ticks sent: {ticks.sent}, failed: {ticks.failed}, last at {ticks.last_lsn or '-'}"
    return Result(asdict(ticks), [line])


def _connect(definition: Definition) -> psycopg.Connection[TupleRow]:
    return postgres.as_admin(definition, heartbeat.APPLICATION_NAME)


def _tick_once(definition: Definition, ticks: heartbeat.Ticks, observe: bool | None) -> None:
    with _connect(definition) as conn:
        with closing(HeartbeatCheck(definition)) as check:
            reason = check.why_not(only_ours=observe is None)
        if reason:
            raise Refused(f"no tick is sent: {reason}", remedy="see outboxctl plan")
        try:
            ticks.last_lsn = lsn.text(heartbeats.write(conn, definition).position)
        except psycopg.Error as error:
            raise Failed(
                f"no tick: {heartbeat.problem_of(error)}",
                where=f"database {definition.postgres.database}",
            ) from error
    ticks.sent = 1


def _tick_until_stopped(
    shards: list[tuple[Definition, heartbeat.Ticks]], interval_seconds: float, observe: bool | None
) -> None:
    # Each statement of a tick commits by itself, so a signal that stops the process leaves nothing open.
    before, stopped = signal.signal(signal.SIGTERM, _interrupt), threading.Event()
    tickers = []
    try:
        for shard in shards:
            tickers.append(
                background_thread.start(partial(_tick, *shard, interval_seconds, observe, stopped))
            )
        wait(tickers, return_when=FIRST_COMPLETED).done.pop().result()  # a ticker exits only on error
    except KeyboardInterrupt:
        output.progress("stopped")
    finally:
        stopped.set()
        wait(tickers, STOP_SECONDS)
        signal.signal(signal.SIGTERM, before)


def _tick(
    shard: Definition,
    ticks: heartbeat.Ticks,
    interval_seconds: float,
    observe: bool | None,
    stopped: threading.Event,
) -> None:
    output.progress(f"ticking every {interval_seconds:g} s for connector {shard.connect.connector}")
    with closing(HeartbeatCheck(shard)) as check:
        heartbeat.run(
            lambda: _connect(shard),
            shard,
            interval_seconds=interval_seconds,
            stopped=stopped.is_set,
            sleep=stopped.wait,
            clock=time.monotonic,
            report=output.progress,
            ticks=ticks,
            why_not=lambda: check.why_not(only_ours=observe is None),
        )


def _interrupt(number: int, frame: FrameType | None) -> NoReturn:
    raise KeyboardInterrupt
