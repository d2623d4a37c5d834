"""`outboxctl watch`: monitor a pipeline, keep its slot advancing and maintain its outbox table."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import nullcontext
from dataclasses import asdict, replace
from datetime import timedelta
from functools import partial

import click
from rich.console import Console
from rich.live import Live

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, UsageError
from outbox_connectors.findings import Severity
from outbox_connectors.shared.service import background_thread
from outbox_connectors.shared.service.http_port import listen_address
from outbox_connectors.shared.service.signals import Stopping
from outbox_connectors.shared.service.standard_output import never_blocking, reader_gone
from outbox_connectors.shared.text import quantities
from outbox_connectors.shared.text.escaping import whole
from outbox_connectors.shared.text.formatting import size
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.cli import Invocation, output, pass_invocation, several_pipelines
from outbox_pipeline.cli.options import FiniteRange, log_format_option
from outbox_pipeline.cli.output import NOTHING, CommandResult
from outbox_pipeline.cli.secret_options import notify_option
from outbox_pipeline.maintenance.routine import maintain
from outbox_pipeline.watch.actions import heartbeat_sender
from outbox_pipeline.watch.assessment import Assessment, VerdictChange
from outbox_pipeline.watch.output import document, view
from outbox_pipeline.watch.output.notify import check_webhook
from outbox_pipeline.watch.past import history
from outbox_pipeline.watch.run.combined import CombinedWatch
from outbox_pipeline.watch.run.live import RunningWatch, WatchOptions

STATUS_LINE_SECONDS = 60.0  # interval between status log lines while the verdict is unchanged
_LEVELS = {Severity.WARNING: logging.WARNING, Severity.CRITICAL: logging.ERROR}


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
    help="Run this shell command whenever the verdict changes. The command receives the status as JSON "
    "on stdin.",
)
@notify_option
@log_format_option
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
    help="With --observe, the watch does not send heartbeats, create partitions or prune rows. --no-observe "
    "allows these writes. The default is --observe if outboxctl apply did not create the connector.",
)
@click.option(
    "--no-heartbeat", is_flag=True, help="Do not send heartbeats. Use this if another process sends them."
)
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
    help="Interval between maintenance runs.",
)
@click.option(
    "--restart-failed",
    is_flag=True,
    help="Restart a FAILED task up to six times in a row, with increasing delays.",
)
@click.option("--dry-run", is_flag=True, help="With --restart-failed: only report what would be restarted.")
@click.option("--no-history", is_flag=True, help="Do not read or write the file that stores earlier samples.")
@click.option("--heartbeat-only", is_flag=True, help="Only send the heartbeats that keep the slot advancing.")
@click.option("--once", is_flag=True, help="With --heartbeat-only: send one heartbeat and exit.")
@pass_invocation
def watch(
    invocation: Invocation,
    interval: float,
    serve: str,
    on_change: str,
    notify: str,
    repeat: str,
    observe: bool | None,
    no_heartbeat: bool,
    maintenance: bool | None,
    maintenance_every: str,
    restart_failed: bool,
    dry_run: bool,
    no_history: bool,
    heartbeat_only: bool,
    once: bool,
) -> CommandResult:
    """Monitor the pipeline and keep its slot advancing, until SIGTERM or Ctrl-C.

    Reports each change of verdict, as a live view on a terminal and as log lines otherwise. If a server is
    unavailable, the command waits for it to return. Given a folder or several -f options, watches all of
    those pipelines.

    Sends a heartbeat every `watch.heartbeat_interval`. A heartbeat is a row in the table <outbox>_heartbeat
    that advances an idle slot and measures the latency from commit to Kafka. Heartbeats are sent only if the
    connector captures the heartbeat table and the heartbeat topic exists, because the connector would hang
    without the topic.

    Runs maintenance at the interval set by --maintenance-every. Maintenance creates the coming week's
    partitions if the outbox is partitioned by day, and prunes rows older than outbox.retention. It requires
    the privileges of the table's owner. If maintenance fails, the error is logged and monitoring continues.

    If outboxctl apply did not create the connector, heartbeats and maintenance are disabled unless you pass
    --no-observe.

    --restart-failed restarts a failed task after 10 s, doubling the delay each time up to 5 minutes. Each
    attempt is logged and reported. The command gives up after six attempts. The count is reset once the task
    has run for 10 minutes. An unsafe restart is postponed; the safety check is the same as for `connectors
    restart --failed`. A task is never restarted if it failed on an oversized message, or if outboxctl apply
    did not create its connector.
    """
    observe = _observes(invocation, observe, writes=bool(maintenance or restart_failed or heartbeat_only))
    _check_options(observe, restart_failed, dry_run, heartbeat_only, once)
    options = WatchOptions(interval, store=not observe, only_ours=observe is None)
    if heartbeat_only:
        with never_blocking(_report_dropped):
            return _run_heartbeat_only(invocation, replace(options, sample=False), once)
    if serve:
        listen_address(serve, "--serve")
    options = replace(
        options,
        serve=serve,
        on_change=on_change,
        notify_url=check_webhook(notify) if notify else "",
        repeat_seconds=_seconds(repeat, "--repeat"),
        send_heartbeats=not (no_heartbeat or observe),
        maintenance_seconds=_seconds(maintenance_every, "--maintenance-every") if maintenance_every else 0.0,
        restart_failed=restart_failed,
        restart_dry_run=dry_run,
    )
    maintenance = maintenance if maintenance_every and not observe else False
    with never_blocking(_report_dropped):
        return _watch(invocation, options, maintenance, keep_history=not no_history)


def _report_dropped(dropped_bytes: int) -> None:
    output.print_warning(f"{size(dropped_bytes)} of output were dropped while nobody was reading it")


def _observes(invocation: Invocation, given: bool | None, *, writes: bool) -> bool | None:
    if invocation.observes and (given is False or writes):
        raise UsageError(
            "watch is read-only without a definition file", remedy="omit the options that make changes"
        )
    return invocation.observes or given


def _check_options(
    observe: bool | None, restart_failed: bool, dry_run: bool, heartbeat_only: bool, once: bool
) -> None:
    if once and not heartbeat_only:
        raise UsageError("--once requires --heartbeat-only")
    if observe and heartbeat_only:
        raise UsageError("--observe and --heartbeat-only cannot be used together")
    if dry_run and not restart_failed:
        raise UsageError("--dry-run requires --restart-failed")
    if restart_failed and (observe or heartbeat_only):
        raise UsageError("--restart-failed cannot be used with --observe or --heartbeat-only")


def _run_heartbeat_only(invocation: Invocation, options: WatchOptions, once: bool) -> CommandResult:
    invocation.refuse_for_several({"--heartbeat-only": True})
    definition = invocation.load_definition()
    invocation.require("--heartbeat-only")
    if definition.watch.heartbeat_interval is None:
        raise UsageError(
            "watch.heartbeat_interval is off: the connector sends its own heartbeat",
            where=definition.source,
            remedy="set watch.heartbeat_interval: 10s and run apply, or do not run watch --heartbeat-only",
        )
    if once:
        send_heartbeat = partial(heartbeat_sender.send_once, only_ours=options.only_ours)
        sent = [background_thread.start(partial(send_heartbeat, shard)) for shard in definition.shards]
        wait(sent)  # let every shard finish before raising the error of any one shard
        counts = heartbeat_sender.total([one.result() for one in sent])
    else:
        watch = RunningWatch(definition, options, output.print_progress)
        with Stopping(watch.stop):
            _run(watch, lambda answer: None)
        output.print_progress("stopped")
        counts = watch.heartbeat_counts()
    line = f"heartbeats sent: {counts.sent}, failed: {counts.failed}, last at {counts.last_lsn or '-'}"
    return CommandResult(asdict(counts), [line])


def _watch(
    invocation: Invocation, options: WatchOptions, maintenance: bool | None, *, keep_history: bool
) -> CommandResult:
    def options_for(definition: Definition) -> WatchOptions:
        if options.restart_failed and not definition.connect.has_api:
            raise UsageError("--restart-failed cannot restart an external connector", where=definition.source)
        maintains = definition.ownership.our_connector if maintenance is None else maintenance
        file = history.file_of(os.environ, definition.pipeline, definition.source)
        return replace(
            options,
            maintain=partial(maintain, definition, lambda progress: None) if maintains else None,
            history_file=file if keep_history else None,
        )

    if invocation.several:
        return _watch_several(invocation, options_for, options.serve)
    definition = invocation.load_definition()
    return _watch_one(invocation, definition, options_for(definition))


def _watch_several(
    invocation: Invocation, options_for: Callable[[Definition], WatchOptions], serve: str
) -> CommandResult:
    def new_watch(definition: Definition) -> tuple[RunningWatch, Callable[[Assessment], None]]:
        prefix, options = f"{definition.pipeline}: ", replace(options_for(definition), serve="")
        watch = RunningWatch(definition, options, lambda line: output.print_progress(prefix + line))
        return watch, _Lines(watch, invocation, prefix).show

    found = several_pipelines.load(invocation)
    invocation.show(CommandResult(None, (), notes=several_pipelines.error_lines(found.rejected)))
    if found.definitions:
        combined = CombinedWatch(found, new_watch, output.print_progress)
        with Stopping(combined.stop) as stopping:
            combined.run(serve)
        output.print_progress(f"the watch ended: {stopping.received}")
    return CommandResult(None, (), several_pipelines.exit_code((), found.rejected))


def _watch_one(invocation: Invocation, definition: Definition, options: WatchOptions) -> CommandResult:
    console = Console()
    drawn = console.is_terminal and not (invocation.json or output.logs_json())
    watch = RunningWatch(definition, options, output.print_progress)
    live = Live(console=console, auto_refresh=False, screen=False, transient=False) if drawn else None
    lines = _Lines(watch, invocation)

    def show(answer: Assessment) -> None:
        if live is not None:
            live.update(view.screen(answer, watch.state.changes, console.width), refresh=True)
        else:
            lines.show(answer)

    with Stopping(watch.stop) as stopping, live or nullcontext():
        _run(watch, show)
    output.print_progress(f"the watch ended: {stopping.received or 'it was stopped'}")
    return NOTHING


def _run(watch: RunningWatch, show: Callable[[Assessment], None]) -> None:
    watch.run(show)
    if watch.failure:
        remedy = f"run {outboxctl('watch')} as a service that restarts automatically"
        raise Failed(f"the watch ended: {watch.failure}", remedy=remedy)


def _seconds(text: str, option: str) -> float:
    try:
        found: timedelta = quantities.duration(text)
    except ValueError as error:
        raise UsageError(str(error), where=option, remedy="for example 30m or 4h") from error
    return found.total_seconds()


class _Lines:
    """Logs each change of the verdict, and one line every STATUS_LINE_SECONDS in between."""

    def __init__(self, watch: RunningWatch, invocation: Invocation, prefix: str = "") -> None:
        self._watch, self._invocation, self._prefix = watch, invocation, prefix
        self._change_written: VerdictChange | None = None
        self._reader_gone = False
        self._written_at = float("-inf")

    def show(self, answer: Assessment) -> None:
        change = self._watch.state.changes[-1]
        now = time.monotonic()
        if change is not self._change_written:
            self._change_written, self._written_at = change, now
            self._write(answer, view.log_lines(change))
        elif now - self._written_at >= STATUS_LINE_SECONDS:
            self._written_at = now
            self._write(answer, [view.status_line(answer)])

    def _write(self, answer: Assessment, entry: list[str]) -> None:
        status = document.status(answer.facts, answer.verdict)
        lines = [whole(self._prefix + line) for line in entry]
        if output.logs_json():
            verdict, pipeline = answer.verdict, answer.facts.names.pipeline
            fields = {"pipeline": pipeline, "verdict": verdict.key, "severity": verdict.severity.value}
            # Text after the command would look like a part of it.
            command = verdict.next_step.command_line
            parts = sorted(entry, key=lambda line: bool(command) and line.endswith(command))
            message = self._prefix + "; ".join(part.strip() for part in parts)
            output.log(_LEVELS.get(verdict.severity, logging.INFO), message, **fields)
            lines = []
        self._invocation.show(CommandResult(status, lines, streamed=True))
        if reader_gone() and not self._reader_gone:
            self._reader_gone = True
            output.print_progress(
                "stdout was closed by its reader; the watch continues until SIGTERM or Ctrl-C"
            )
