"""Run `outboxctl watch` and display its status as a live terminal view, log lines or JSON."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial

from rich.console import Console
from rich.live import Live

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, UsageError
from outbox_connectors.shared.service.http_port import listen_address
from outbox_connectors.shared.service.signals import Stopping
from outbox_connectors.shared.service.standard_output import reader_gone
from outbox_connectors.shared.text import quantities
from outbox_connectors.shared.text.escaping import excerpt
from outbox_pipeline.cli import Invocation, output, several_pipelines
from outbox_pipeline.cli.output import NOTHING, Result
from outbox_pipeline.operations.maintenance import maintain
from outbox_pipeline.watch.assessment.assess import Assessment
from outbox_pipeline.watch.assessment.long_running import VerdictChange
from outbox_pipeline.watch.output import document, notify, view
from outbox_pipeline.watch.past import history
from outbox_pipeline.watch.run.combined import CombinedWatch
from outbox_pipeline.watch.run.live import RunningWatch, WatchOptions

STATUS_LINE_SECONDS = 60.0  # interval between status log lines while the verdict is unchanged


def run(
    invocation: Invocation,
    *,
    interval_seconds: float,
    serve: str,
    on_change: str,
    notify_url: str,
    repeat: str,
    tick: bool,
    observe: bool | None,
    maintenance: bool | None,
    maintenance_every: str,
    keep_history: bool,
    restart_failed: bool,
    dry_run: bool,
) -> Result:
    """Run the watch until SIGTERM or Ctrl-C."""
    if serve:
        listen_address(serve, "--serve")
    options = WatchOptions(
        interval_seconds=interval_seconds,
        serve=serve,
        on_change=on_change,
        notify_url=notify.check_webhook(notify_url) if notify_url else "",
        repeat_seconds=_seconds(repeat, "--repeat"),
        tick=tick,
        observe=observe,
        maintenance_seconds=_seconds(maintenance_every, "--maintenance-every") if maintenance_every else 0.0,
        restart_failed=restart_failed,
        restart_dry_run=dry_run,
    )

    def options_for(definition: Definition) -> WatchOptions:
        maintains = maintenance_every and (
            definition.ownership.our_connector if maintenance is None else maintenance
        )
        file = history.file_of(os.environ, definition.pipeline, definition.source)
        return replace(
            options,
            maintain=partial(maintain, definition, _discard) if maintains else None,
            history_file=file if keep_history else None,
        )

    if invocation.several:
        return _watch_several(invocation, options_for, serve)
    definition = invocation.definition()
    return _watch_one(invocation, definition, options_for(definition))


def _watch_several(
    invocation: Invocation, options_for: Callable[[Definition], WatchOptions], serve: str
) -> Result:
    def new_watch(definition: Definition) -> tuple[RunningWatch, Callable[[Assessment], None]]:
        prefix, options = f"{definition.pipeline}: ", replace(options_for(definition), serve="")
        watch = RunningWatch(definition, options, lambda line: output.progress(prefix + line))
        return watch, _Lines(watch, invocation, prefix).show

    found = several_pipelines.load(invocation)
    invocation.show(Result(None, (), notes=several_pipelines.error_lines(found.rejected)))
    if found.definitions:
        combined = CombinedWatch(found, new_watch, output.progress)
        with Stopping(combined.stop) as stopping:
            combined.run(serve)
        output.progress(f"the watch ended: {stopping.received}")
    return Result(None, (), several_pipelines.exit_code((), found.rejected))


def _watch_one(invocation: Invocation, definition: Definition, options: WatchOptions) -> Result:
    console = Console()
    drawn = console.is_terminal and not invocation.json
    watch = RunningWatch(definition, options, output.progress)
    live = Live(console=console, auto_refresh=False, screen=False, transient=False) if drawn else None
    lines = _Lines(watch, invocation)

    def show(answer: Assessment) -> None:
        if live is not None:
            live.update(view.screen(answer, watch.state.changes, console.width), refresh=True)
        else:
            lines.show(answer)

    with Stopping(watch.stop) as stopping, live or nullcontext():
        watch.run(show)
    if watch.failure:
        raise Failed(
            f"the watch ended: {watch.failure}",
            remedy="run it again, as a service that restarts automatically",
        )
    output.progress(f"the watch ended: {stopping.received or 'it was stopped'}")
    return NOTHING


def _discard(line: str) -> None:
    """Discard a maintenance progress message, so that only the final result is logged."""


def _seconds(text: str, option: str) -> float:
    try:
        found: timedelta = quantities.duration(text)
    except ValueError as error:
        raise UsageError(str(error), where=option, remedy="for example 30m or 4h") from error
    return found.total_seconds()


class _Lines:
    """Prints the pipeline's health as log lines.

    A line is printed whenever the main finding or its severity changes. While nothing changes, a status
    line is printed every STATUS_LINE_SECONDS.
    """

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
            self._write(answer, view.log_line(change))
        elif now - self._written_at >= STATUS_LINE_SECONDS:
            self._written_at = now
            self._write(answer, view.status_line(answer))

    def _write(self, answer: Assessment, line: str) -> None:
        status = document.status(answer.facts, answer.verdict)
        self._invocation.show(Result(status, [excerpt(self._prefix + line)], streamed=True))
        if reader_gone() and not self._reader_gone:
            self._reader_gone = True
            output.progress("stdout was closed by its reader; the watch continues until SIGTERM or Ctrl-C")
