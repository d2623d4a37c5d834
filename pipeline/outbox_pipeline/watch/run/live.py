"""The main loop of `outboxctl watch`.

The loop samples the pipeline's state, serves the status over HTTP, sends ticks and notifications, and
maintains the outbox table.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import psycopg
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition
from outbox_connectors.shared.service.http_port import listen_address
from outbox_pipeline.connect import control
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.connect.heartbeats import HeartbeatCheck
from outbox_pipeline.errors import OutboxError, Refused, Unreachable
from outbox_pipeline.servers import postgres, publisher
from outbox_pipeline.servers.publisher import Publisher
from outbox_pipeline.watch.actions import scheduled
from outbox_pipeline.watch.actions import ticker as heartbeat
from outbox_pipeline.watch.actions.latency import LatencyProbe
from outbox_pipeline.watch.actions.restarts import FailedTaskRestarts
from outbox_pipeline.watch.actions.scheduled import ScheduledRuns
from outbox_pipeline.watch.assessment.across_shards import assess_all
from outbox_pipeline.watch.assessment.assess import Assessment
from outbox_pipeline.watch.assessment.long_running import AssessmentLog, WatchCounts, WatchState
from outbox_pipeline.watch.output import document, notify
from outbox_pipeline.watch.output.notify import Notice, NotificationState
from outbox_pipeline.watch.output.serve import StatusPages, StatusServer
from outbox_pipeline.watch.past import history
from outbox_pipeline.watch.run import pacing
from outbox_pipeline.watch.run.gap_memory import GapMemory
from outbox_pipeline.watch.sources.reconciliation import STEP_SECONDS, ReconciliationSource
from outbox_pipeline.watch.sources.sample import PostgresSample, Sample
from outbox_pipeline.watch.sources.sampling import APPLICATION_NAME, LONGEST_SECONDS, TICKER_NAME, Sampler
from outbox_pipeline.watch.thresholds import thresholds_of

SAVE_SECONDS = 60.0
WAIT_SECONDS = 0.2

Turn = Callable[[], AbstractContextManager[None]]


@dataclass(frozen=True, slots=True)
class WatchOptions:
    """The options of `outboxctl watch`."""

    interval_seconds: float
    serve: str = ""
    on_change: str = ""
    notify_url: str = ""
    repeat_seconds: float = notify.REPEAT_SECONDS
    tick: bool = True
    history_file: Path | None = None
    observe: bool | None = None  # write nothing anywhere; None: only if apply did not create the connector
    maintain: Callable[[], object] | None = None  # its result is reported unless it is empty
    maintenance_seconds: float = 6 * 3600.0
    restart_failed: bool = False
    restart_dry_run: bool = False  # log restarts without performing them


class _WatchedShard:
    """The monitor for one shard of a pipeline.

    It samples the shard's replication slot and connector, restarts failed connector tasks and sends ticks.
    """

    def __init__(
        self,
        definition: Definition,
        options: WatchOptions,
        reconciliation: ReconciliationSource,
        stopped: threading.Event,
        report: Callable[[str], None],
        announce: Callable[[str], None],
    ) -> None:
        self._definition, self._options, self._stopped = definition, options, stopped
        self._report: Callable[[str], None] = lambda line: report(definition.about(line))
        self._history_file = history.of_shard(options.history_file, definition.shard)
        self._relayed = False  # written by the thread that samples
        self.ticks = heartbeat.Ticks()
        self.latency = LatencyProbe(definition.heartbeat_topic)
        self.sampler = Sampler.of(definition, reconciliation, store=not options.observe)
        past = history.load(self._history_file) if self._history_file else None
        memory = GapMemory(definition, store=not options.observe)
        limits = thresholds_of(definition.watch, options.interval_seconds)
        self.state = WatchState(self._take, limits, history=past, note_gaps=memory.noted)
        self.restarts = FailedTaskRestarts(
            definition.connect.connector,
            self._restart,
            announce,
            time.monotonic,
            dry_run=options.restart_dry_run,
        )

    def _take(self) -> Sample:
        interval = self._definition.watch.ticker
        within = 3 * interval.total_seconds() if interval else 0.0
        sample = self.sampler.take(self.latency.seconds(within) if self.ticks_itself() else None)
        postgres = sample.postgres
        self._relayed = (
            postgres.by_relay(sample.names.slot) if isinstance(postgres, PostgresSample) else self._relayed
        )
        if not self._relayed:
            return sample
        self.latency.forget()
        return replace(sample, canary_seconds=None)

    def _why_no_tick(self, check: HeartbeatCheck) -> str:
        if self._relayed:
            return "the relay publishes the outbox, and there is no slot to advance"
        return check.why_not(only_ours=self._options.observe is None)

    def ticks_itself(self) -> bool:
        wanted = self._options.tick and not self._options.observe
        return wanted and self._definition.watch.ticker is not None

    def tick(self, interval_seconds: float) -> None:
        check = HeartbeatCheck(self._definition)
        try:
            self._tick_through(check, interval_seconds)
        finally:
            check.close()

    def _tick_through(self, check: HeartbeatCheck, interval_seconds: float) -> None:
        heartbeat.run(
            self._ticker_session,
            self._definition,
            interval_seconds=interval_seconds,
            stopped=self._stopped.is_set,
            sleep=self._stopped.wait,
            clock=time.monotonic,
            report=self._report,
            ticks=self.ticks,
            ticked=self.latency.sent,
            why_not=lambda: self._why_no_tick(check),
        )

    def _ticker_session(self) -> psycopg.Connection[TupleRow]:
        """Open a database connection for the ticker.

        The ticker retries only after an Unreachable error. A Refused error is therefore re-raised as
        Unreachable. Refused occurs, for example, if the connection goes through a pooler.
        """
        try:
            return postgres.as_admin(self._definition, TICKER_NAME)
        except Refused as error:
            raise Unreachable(str(error)) from error

    def _restart(self) -> bool:
        definition = self._definition
        name, admin = definition.connect.connector, definition.postgres.admin
        with ConnectClient(definition.connect) as client:
            target = control.Target(client, name, lambda: admin, definition, APPLICATION_NAME)
            return control.restart_failed(target, dry_run=self._options.restart_dry_run)

    def save(self) -> None:
        if self._history_file is not None:
            try:
                history.save(self._history_file, self.state.history)
            except OSError as error:
                self._report(f"the history file cannot be written: {error.strerror}")


class RunningWatch:
    """Monitors one pipeline continuously. `stop` may be called from a signal handler or another thread."""

    def __init__(self, definition: Definition, options: WatchOptions, report: Callable[[str], None]) -> None:
        self._definition, self._options, self._report = definition, options, report
        self._stopped = threading.Event()
        self._maintenance_runs = ScheduledRuns()
        self._reconciliation = ReconciliationSource(
            definition, store=not options.observe, seconds=max(STEP_SECONDS, options.interval_seconds)
        )
        self._shards = [
            _WatchedShard(shard, options, self._reconciliation, self._stopped, report, self._announce)
            for shard in definition.shards
        ]
        self.state = AssessmentLog(partial(assess_all, [shard.state.step for shard in self._shards]))
        stale_seconds = 3 * options.interval_seconds + LONGEST_SECONDS
        self.pages = StatusPages(self.state, self.counts, stale_seconds)
        self._notification = NotificationState()
        self.url = ""
        self.failure = ""  # the error that stopped the watch, if any

    def stop(self) -> None:
        """Ask the watch to stop, without waiting for `run` to return."""
        self._stopped.set()

    def counts(self) -> WatchCounts:
        """Return the counts of samples, ticks, connector task restarts and maintenance runs."""
        return replace(
            self.state.counts,
            pipeline=self._definition.pipeline,
            ticks=sum(shard.ticks.sent for shard in self._shards),
            failed_ticks=sum(shard.ticks.failed for shard in self._shards),
            restarts=sum(shard.restarts.done for shard in self._shards),
            refused_restarts=sum(shard.restarts.refused for shard in self._shards),
            maintenance_runs=self._maintenance_runs.done,
            maintenance_failures=self._maintenance_runs.failed,
            maintenance_failures_in_a_row=self._maintenance_runs.failed_in_a_row,
            last_maintenance_at=self._maintenance_runs.last_done_at,
        )

    def run(self, show: Callable[[Assessment], None], turn: Turn = nullcontext) -> None:
        """Check the pipeline's health repeatedly until stopped, and pass each result to `show`.

        The caller can use `turn` to limit how many pipelines are checked at the same time.

        Raises Failed if the HTTP port for the status page is in use. Raises Refused if the setting
        `postgres.admin` points to a connection pooler.
        """
        with ExitStack() as stack:
            stack.callback(self._reconciliation.close)
            for shard in self._shards:
                stack.callback(shard.sampler.close)
            self._refuse_pooler()
            if self._options.serve:
                server = stack.enter_context(
                    StatusServer(self.pages, *listen_address(self._options.serve, "--serve"))
                )
                self.url = server.url
                self._report(f"serving {server.url}")
            if self._options.observe:
                self._report("observing only: no ticks are sent, no partitions created, no rows pruned")
            for shard in self._shards:
                stack.enter_context(self._ticking(shard))
            stack.enter_context(self._maintaining())
            self._sample(show, turn)
        self._save()

    def _guarded(self, name: str, work: Callable[..., object], *arguments: object) -> Callable[[], None]:
        """Wrap a thread's target function so that an exception is logged and stops this watch.

        Otherwise the watch would still appear healthy after one of its threads had died.
        """

        def run() -> None:
            try:
                work(*arguments)
            except BaseException as error:
                self.failure = f"thread {name} failed: {type(error).__name__}: {error}"
                self._report(self.failure)
                self._stopped.set()

        return run

    def _refuse_pooler(self) -> None:
        """Raise Refused if postgres.admin points to a connection pooler.

        This check runs before the threads start, so that the error is reported only once.
        """
        target = self._definition.postgres
        with suppress(Unreachable):  # the samples report that
            postgres.connect(target.admin, application_name=APPLICATION_NAME, dbname=target.database).close()

    def _sample(self, show: Callable[[Assessment], None], turn: Turn) -> None:
        due = saved = time.monotonic()
        while not self._stopped.is_set():
            with turn():
                if self._stopped.is_set():
                    return
                answer = self.state.step()
            show(answer)
            self._notify(answer)
            facts = [one.facts for one in answer.shards or (answer,)]
            if self._options.restart_failed:
                for shard, own in zip(self._shards, facts, strict=True):
                    shard.restarts.consider(own)
            if time.monotonic() - saved >= SAVE_SECONDS:
                self._save()
                saved = time.monotonic()
            pause = min(pacing.next_pause(self._options.interval_seconds, one.reserve) for one in facts)
            due = max(due + pause, time.monotonic())
            self._stopped.wait(max(0.0, due - time.monotonic()))

    @contextmanager
    def _ticking(self, shard: _WatchedShard) -> Iterator[None]:
        """Run the ticker and latency threads for the duration of the block, if the ticker is enabled."""
        interval = self._definition.watch.ticker
        if not shard.ticks_itself() or interval is None:
            yield
            return
        ticker = threading.Thread(
            target=self._guarded("ticker", shard.tick, interval.total_seconds()),
            name="ticker",
            daemon=True,
        )
        listener = threading.Thread(
            target=self._guarded("latency", shard.latency.run, self._definition.kafka, self._stopped),
            name="latency",
            daemon=True,
        )
        ticker.start()
        listener.start()
        try:
            yield
        finally:
            self._stopped.set()
            ticker.join(WAIT_SECONDS * 10)
            listener.join(WAIT_SECONDS * 10)

    @contextmanager
    def _maintaining(self) -> Iterator[None]:
        """Run scheduled outbox maintenance in a background thread for the duration of the block.

        A run that is still in progress when the watch exits is interrupted.
        """
        maintain = self._options.maintain
        if maintain is None or self._options.observe:
            yield
            return
        thread = threading.Thread(
            target=self._guarded("maintenance", self._maintain, maintain),
            name="maintenance",
            daemon=True,
        )
        thread.start()
        try:
            yield
        finally:
            self._stopped.set()
            thread.join(WAIT_SECONDS * 10)

    def _maintain(self, maintain: Callable[[], object]) -> None:
        def unless_foreign() -> object:
            if self._options.observe is None and (reason := self._not_ours()):
                return f"skipped: {reason}"
            return maintain()

        scheduled.repeat(
            unless_foreign,
            "maintenance",
            every_seconds=self._options.maintenance_seconds,
            stopped=self._stopped.is_set,
            wait=self._wait,
            clock=time.time,
            report=self._report,
            runs=self._maintenance_runs,
        )

    def _not_ours(self) -> str:
        """Return the reason to skip outbox maintenance, or "" if maintenance should run.

        Maintenance runs only on pipelines that outboxctl manages. This means that either the connector was
        created by `outboxctl apply`, or the events are published by the built-in relay.
        """
        if not self._definition.has_kafka:
            return ""
        check = HeartbeatCheck(self._definition.shards[0])
        try:
            reason = check.why_foreign()
        finally:
            check.close()
        if not reason:
            return ""
        with postgres.as_admin(self._definition, APPLICATION_NAME) as conn:
            return "" if publisher.read_current(conn, self._definition) is Publisher.RELAY else reason

    def _wait(self, seconds: float) -> None:
        self._stopped.wait(seconds)

    def _announce(self, line: str) -> None:
        self._report(line)
        answer = self.state.answer
        if self._options.on_change and answer is not None:
            status = document.status(answer.facts, answer.verdict)
            content = {"event": "restart", "restart": line, **status}
            self._through(lambda: notify.run_command(self._options.on_change, content))
        if self._options.notify_url:
            message = f"pipeline {self._definition.pipeline}: {line}"
            self._through(lambda: notify.post(self._options.notify_url, message))

    def _through(self, send: Callable[[], None]) -> None:
        try:
            send()
        except OutboxError as error:
            self._report(f"notification failed: {error}")

    def _notify(self, answer: Assessment) -> None:
        if not self._options.on_change and not self._options.notify_url:
            return
        self._notification, notice = notify.decide(
            self._notification, time.monotonic(), answer.verdict, repeat_seconds=self._options.repeat_seconds
        )
        if notice is not None:
            threading.Thread(target=self._send, args=(notice, answer), name="notify").start()

    def _send(self, notice: Notice, answer: Assessment) -> None:
        """Send a notice to each configured channel, logging any failure and continuing with the next."""
        status = document.status(answer.facts, answer.verdict)
        message = notify.text(notice, self._definition.pipeline)
        channels: list[Callable[[], None]] = []
        if self._options.on_change:
            content = notify.document(notice, status)
            channels.append(lambda: notify.run_command(self._options.on_change, content))
        if self._options.notify_url:
            channels.append(lambda: notify.post(self._options.notify_url, message))
        for send in channels:
            self._through(send)

    def _save(self) -> None:
        for shard in self._shards:
            shard.save()
