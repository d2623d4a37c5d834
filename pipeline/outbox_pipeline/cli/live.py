"""Show a running watch: redrawn on a terminal, otherwise as log lines, or as JSON documents with --json."""

from __future__ import annotations

import os
import time
from contextlib import nullcontext
from datetime import timedelta
from functools import partial

from rich.console import Console
from rich.live import Live

from outbox_connectors.errors import ExitCode, Failed, UsageError
from outbox_connectors.service.http_port import listen_address
from outbox_connectors.service.signals import Stopping
from outbox_connectors.text import quantities
from outbox_connectors.text.escaping import excerpt, json_text
from outbox_pipeline.cli import Invocation, output
from outbox_pipeline.operations import maintenance
from outbox_pipeline.standard_output import reader_gone
from outbox_pipeline.watch.assess import Assessment
from outbox_pipeline.watch.live import RunningWatch, WatchOptions
from outbox_pipeline.watch.long_running import VerdictChange
from outbox_pipeline.watch.output import document, notify, view
from outbox_pipeline.watch.past import history

STATUS_LINE_SECONDS = 60.0  # without a change a log line with the status is written this often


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
    tidy_every: str,
    keep_history: bool,
    restart_failed: bool,
    dry_run: bool,
) -> int:
    """Run the watch until SIGTERM or Ctrl-C."""
    definition = invocation.definition()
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
        tidy=partial(maintenance.maintain, definition, _discard) if tidy_every else None,
        tidy_seconds=_seconds(tidy_every, "--tidy-every") if tidy_every else 0.0,
        restart_failed=restart_failed,
        restart_dry_run=dry_run,
        history_file=history.file_of(os.environ, definition.pipeline, definition.source)
        if keep_history
        else None,
    )
    console = Console()
    drawn = console.is_terminal and not invocation.json
    watch = RunningWatch(definition, options, output.progress)
    live = Live(console=console, auto_refresh=False, screen=False, transient=False) if drawn else None
    lines = _Lines(watch, invocation.json)

    def show(answer: Assessment) -> None:
        if live is not None:
            live.update(view.screen(answer, watch.state.changes, console.width), refresh=True)
        else:
            lines.show(answer)

    with Stopping(watch.stop) as stopping, live or nullcontext():
        watch.run(show)
    if watch.failure:
        raise Failed(
            f"the watch ended: {watch.failure}", remedy="run it again, as a service that is restarted"
        )
    output.progress(f"the watch ended: {stopping.received or 'it was stopped'}")
    return ExitCode.OK


def _discard(line: str) -> None:
    """Drop the messages about single steps of the maintenance; only its result is logged."""


def _seconds(text: str, option: str) -> float:
    try:
        found: timedelta = quantities.duration(text)
    except ValueError as error:
        raise UsageError(str(error), where=option, remedy="for example 30m or 4h") from error
    return found.total_seconds()


class _Lines:
    """Writes each change of verdict or severity, and the status at intervals in between."""

    def __init__(self, watch: RunningWatch, as_json: bool) -> None:
        self._watch, self._json = watch, as_json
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
        if self._json:
            output.line(json_text(document.status(answer.facts, answer.verdict)))
        else:
            output.line(excerpt(line))
        if reader_gone() and not self._reader_gone:
            self._reader_gone = True
            output.progress("stdout was closed by its reader; the watch continues until SIGTERM or Ctrl-C")
