"""The main loop of `outboxctl watch`."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import psycopg
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError, Refused, Unreachable
from outbox_connectors.shared.service.http_port import listen_address
from outbox_connectors.shared.service.signals import wait_awake
from outbox_connectors.shared.text.escaping import unwrap_lines
from outbox_pipeline.connect import control
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.connect.heartbeats import HeartbeatCheck
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.format_number import UnknownFormat
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.watch.actions import heartbeat_sender
from outbox_pipeline.watch.actions.latency import LatencyProbe
from outbox_pipeline.watch.actions.restarts import FailedTaskRestarts
from outbox_pipeline.watch.assessment import Assessment, AssessmentLog, Assessor, WatchCounts, assess_all
from outbox_pipeline.watch.output import document, notify
from outbox_pipeline.watch.output.notify import NotificationState
from outbox_pipeline.watch.output.serve import StatusPages, StatusServer
from outbox_pipeline.watch.past import history
from outbox_pipeline.watch.run.gap_memory import GapMemory
from outbox_pipeline.watch.sources.pending import SLOWEST_SECONDS
from outbox_pipeline.watch.sources.reconciliation import STEP_SECONDS, ReconciliationSource
from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.sources.sampling import APPLICATION_NAME, HEARTBEAT_SENDER, Sampler
from outbox_pipeline.watch.thresholds import thresholds_of
from outbox_pipeline.watch.verdict import SecondsLeft

SAVE_SECONDS = 60.0
STOP_SECONDS = 2.0  # how long to wait for a thread to close its sessions
LOOKS = 20.0  # take at least this many samples in the time that is left
SHORTEST_SECONDS = 0.5  # never sample more often than this
FIRST_SECONDS = 60.0  # maximum delay before a periodic job first runs
CLOCK_STEP_SECONDS = 1.0  # a larger shift between the wall clock and the monotonic clock is a jump

Turn = Callable[[], AbstractContextManager[None]]


@dataclass(slots=True)
class ScheduledRuns:
    """Success and failure counters for a periodic job.

    One thread updates them without a lock, so a reader may see a partial update.
    """

    done: int = 0
    failed: int = 0
    failed_in_a_row: int = 0  # since the last success
    last_done_at: float | None = None  # epoch seconds


def repeat(
    job: Callable[[], object],
    name: str,
    *,
    every_seconds: float,
    stopped: Callable[[], bool],
    wait: Callable[[float], object],
    clock: Callable[[], float],
    report: Callable[[str], None],
    runs: ScheduledRuns,
    turn: Turn = nullcontext,
) -> None:
    """Run `job` every `every_seconds` until `stopped()` is true. Each run is wrapped in the context `turn`.

    The first run starts after at most FIRST_SECONDS. The job's result is logged unless it is empty. A failure
    is logged and counted in `runs`, and the job runs again at the next interval.
    """
    wait(min(every_seconds, FIRST_SECONDS))
    while not stopped():
        try:
            with turn():
                if stopped():  # while it waited for its turn
                    return
                summary = str(job())
        except Exception as error:  # the watch must survive any failure of the job
            runs.failed += 1
            runs.failed_in_a_row += 1
            kind = "" if isinstance(error, OutboxError) else f"{type(error).__name__}: "
            report(f"{name} failed: {kind}{unwrap_lines(str(error))}")
        else:
            runs.done += 1
            runs.failed_in_a_row = 0
            runs.last_done_at = clock()
            if summary:
                report(f"{name}: {summary}")
        wait(every_seconds)


def next_pause(interval_seconds: float, reserve: Sequence[SecondsLeft]) -> float:
    """Return the number of seconds to wait before the next sample.

    `reserve` forecasts how soon the replication slot would be lost, or the disk would be full, if the
    connector stopped now. When little time is left, the pause is shortened, but not below SHORTEST_SECONDS.
    """
    soonest = min((end.earliest for end in reserve if end.earliest is not None), default=None)
    if soonest is None:
        return interval_seconds
    return min(interval_seconds, max(SHORTEST_SECONDS, soonest / LOOKS))


@dataclass(frozen=True, slots=True)
class WatchOptions:
    """The options of `outboxctl watch`."""

    interval_seconds: float
    serve: str = ""
    on_change: str = ""
    notify_url: str = ""
    repeat_seconds: float = notify.REPEAT_SECONDS
    send_heartbeats: bool = True
    sample: bool = True  # False: only send heartbeats
    history_file: Path | None = None
    store: bool = True  # False: store no gaps or checkpoints in the database
    only_ours: bool = True  # send heartbeats and maintain only if apply created the connector
    maintain: Callable[[], object] | None = None  # its result is reported unless it is empty
    maintenance_seconds: float = 6 * 3600.0
    restart_failed: bool = False
    restart_dry_run: bool = False  # log restarts without performing them


class _WatchedShard:
    """The watch's state for one slot: its sampler, history, heartbeats and automatic restarts."""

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

        interval = definition.watch.heartbeat_interval
        self._relayed = False  # written by the thread that samples
        self.heartbeat_seconds = 0.0  # no heartbeats
        if options.send_heartbeats and interval:
            self.heartbeat_seconds = interval.total_seconds()
        self.heartbeat_counts = heartbeat_sender.HeartbeatCounts()
        self.latency = LatencyProbe(definition.heartbeat_topic if definition.watch.heartbeat_interval else "")

        self.sampler = Sampler.of(definition, reconciliation)
        past = history.load(self._history_file) if self._history_file else history.History()
        memory = GapMemory(definition, store=options.store)
        limits = thresholds_of(definition.watch, options.interval_seconds)
        self._assessor = Assessor(limits, past, memory.record_gaps, extends_trend=True)
        self._clock_origin = time.time() - time.monotonic()

        self.restarts = FailedTaskRestarts(
            definition.connect.connector,
            self._restart,
            announce,
            time.monotonic,
            dry_run=options.restart_dry_run,
        )

    def step(self) -> Assessment:
        """Sample the servers, assess the sample, and store any gaps that it reveals."""
        self._follow_clock()
        sample = self.sampler.take(
            self.latency.seconds(3 * self.heartbeat_seconds) if self.heartbeat_seconds else None
        )

        if isinstance(sample.postgres, PostgresSample):
            self._relayed = sample.postgres.by_relay(sample.names.slot)
        if self._relayed:
            self.latency.forget()
            sample = replace(sample, canary_seconds=None)
        return self._assessor.step(sample)

    def _follow_clock(self) -> None:
        """Shift the history if the local clock has jumped, so that the jump is not mistaken for a stall."""
        origin = time.time() - time.monotonic()
        if abs(origin - self._clock_origin) > CLOCK_STEP_SECONDS:
            self._assessor.history = history.shifted(self._assessor.history, origin - self._clock_origin)
        self._clock_origin = origin

    def _check_heartbeat(self, check: HeartbeatCheck) -> str | None:
        """Return the reason to skip heartbeats, or None if they may be sent. May query the servers."""
        if self._relayed:
            return "the relay publishes the outbox, and there is no slot to advance"
        return check.why_not(only_ours=self._options.only_ours)

    def send_heartbeats(self) -> None:
        """Send heartbeats until the watch stops."""
        with closing(HeartbeatCheck(self._definition)) as check:
            heartbeat_sender.run(
                self._open_heartbeat_session,
                self._definition,
                interval_seconds=self.heartbeat_seconds,
                stopped=self._stopped.is_set,
                sleep=self._stopped.wait,
                clock=time.monotonic,
                report=self._report,
                counts=self.heartbeat_counts,
                on_sent=self.latency.note_sent,
                why_not=lambda: self._check_heartbeat(check),
            )

    def _open_heartbeat_session(self) -> psycopg.Connection[TupleRow]:
        try:
            return postgres.connect_as_admin(self._definition, HEARTBEAT_SENDER)
        except Refused as error:  # a pooler, for example; the heartbeat sender retries only after Unreachable
            if not self._options.sample:  # no verdict would report the missing heartbeats
                raise
            raise Unreachable(str(error)) from error

    def _restart(self) -> bool:
        """Restart the connector's failed tasks, unless this is a dry run. Return False if no task has failed.

        Raises Refused if the restart would fail or lose rows.
        """
        definition = self._definition
        name, admin = definition.connect.connector, definition.postgres.admin
        with ConnectClient(definition.connect) as client:
            target = control.Target(client, name, lambda: admin, definition, APPLICATION_NAME)
            return control.restart_failed(target, dry_run=self._options.restart_dry_run)

    def save(self) -> None:
        """Write the history to its file, if there is one. A failure is reported, not raised."""
        if self._history_file is not None:
            try:
                history.save(self._history_file, self._assessor.history)
            except OSError as error:
                self._report(f"the history file cannot be written: {error.strerror}")
            except UnknownFormat as error:
                self._report(f"the history could not be saved: {error}")


class RunningWatch:
    """Monitors one pipeline continuously. `stop` may be called from a signal handler or another thread."""

    def __init__(self, definition: Definition, options: WatchOptions, report: Callable[[str], None]) -> None:
        self._definition, self._options, self._report = definition, options, report
        self._stopped = threading.Event()
        self._maintenance_runs = ScheduledRuns()

        self._reconciliation = ReconciliationSource(
            definition, store=options.store, seconds=max(STEP_SECONDS, options.interval_seconds)
        )
        self._shards = [
            _WatchedShard(shard, options, self._reconciliation, self._stopped, report, self._announce)
            for shard in definition.shards
        ]

        self.state = AssessmentLog(partial(assess_all, [shard.step for shard in self._shards]))
        stale_seconds = 3 * options.interval_seconds + SLOWEST_SECONDS
        self.pages = StatusPages(self.state, self.counts, stale_seconds, os.getcwd())
        self._notification = NotificationState()
        self.failure = ""  # the error that stopped the watch, if any

    def stop(self) -> None:
        """Ask the watch to stop, without waiting for `run` to return."""
        self._stopped.set()

    def heartbeat_counts(self) -> heartbeat_sender.HeartbeatCounts:
        return heartbeat_sender.total([shard.heartbeat_counts for shard in self._shards])

    def counts(self) -> WatchCounts:
        return replace(
            self.state.counts,
            pipeline=self._definition.pipeline,
            heartbeats=self.heartbeat_counts().sent,
            failed_heartbeats=self.heartbeat_counts().failed,
            restarts=sum(shard.restarts.done for shard in self._shards),
            refused_restarts=sum(shard.restarts.refused for shard in self._shards),
            maintenance_failures=self._maintenance_runs.failed,
            maintenance_failures_in_a_row=self._maintenance_runs.failed_in_a_row,
            last_maintenance_at=self._maintenance_runs.last_done_at,
        )

    def run(
        self,
        show: Callable[[Assessment], None],
        turn: Turn = nullcontext,
        maintenance_turn: Turn = nullcontext,
    ) -> None:
        """Watch until stopped, and pass each assessment to `show`.

        Each sample is taken within a `turn`, and maintenance runs within a `maintenance_turn`. Stopping the
        watch interrupts any running maintenance. Raises Failed if the HTTP port is in use. Raises Refused if
        `postgres.admin` points to a connection pooler.
        """
        options = self._options
        with ExitStack() as stack:
            stack.callback(self._reconciliation.close)
            for shard in self._shards:
                stack.callback(shard.sampler.close)
            self._check_session()  # before the threads start, so that it is reported once

            if options.serve:
                server = StatusServer(self.pages.reply, *listen_address(options.serve, "--serve"))
                self._report(f"serving {stack.enter_context(server).url}")
            if not options.store:
                self._report("observing only: no heartbeats are sent, no partitions created, no rows pruned")

            for shard, shard_definition in zip(self._shards, self._definition.shards, strict=True):
                if not options.sample:
                    self._report(
                        f"sending a heartbeat every {shard.heartbeat_seconds:g} s "
                        f"for connector {shard_definition.connect.connector}"
                    )
                if shard.heartbeat_seconds:
                    self._start(stack, "heartbeat", shard.send_heartbeats)
                if shard.heartbeat_seconds and options.sample:
                    self._start(
                        stack, "latency", partial(shard.latency.run, self._definition.kafka, self._stopped)
                    )
            if options.maintain is not None:
                self._start(stack, "maintenance", partial(self._maintain, options.maintain, maintenance_turn))

            if options.sample:
                self._sample(show, turn)
            else:
                wait_awake(self._stopped)
        self._save()

    def _start(self, stack: ExitStack, name: str, work: Callable[[], object]) -> None:
        """Run `work` in a thread until `stack` closes.

        If `work` raises, the watch is stopped, because it would otherwise still appear healthy.
        """

        def run() -> None:
            try:
                work()
            except BaseException as error:
                self.failure = f"thread {name} failed: {type(error).__name__}: {error}"
                self._report(self.failure)
                self.stop()

        thread = threading.Thread(target=run, name=name, daemon=True)
        thread.start()
        stack.callback(thread.join, STOP_SECONDS)
        stack.callback(self.stop)

    def _check_session(self) -> None:
        """Check that the admin connection is usable.

        Raises Refused if postgres.admin points to a connection pooler, or if --heartbeat-only finds an unsafe
        table. The check runs before the threads start, so that the error is reported only once.
        """
        with suppress(Unreachable):  # the samples report that
            postgres.connect_as_admin(
                self._definition, APPLICATION_NAME, only_look=self._options.sample
            ).close()

    def _sample(self, show: Callable[[Assessment], None], turn: Turn) -> None:
        """Assess the pipeline in a loop until the watch stops.

        Each assessment is shown, and may lead to a notification or to the restart of a failed task. The
        history is saved every SAVE_SECONDS, and more often at first, in case the process is soon killed.
        """
        due = saved_at = began = time.monotonic()
        while not self._stopped.is_set():
            with turn():
                if self._stopped.is_set():
                    return
                answer = self.state.step()
            show(answer)
            self._notify(answer)

            facts = [assessment.facts for assessment in answer.shards or (answer,)]
            if self._options.restart_failed:
                for shard, shard_facts in zip(self._shards, facts, strict=True):
                    shard.restarts.consider(shard_facts)

            if time.monotonic() - saved_at >= min(SAVE_SECONDS, saved_at - began):
                self._save()
                saved_at = time.monotonic()

            pause = min(
                next_pause(self._options.interval_seconds, shard_facts.reserve) for shard_facts in facts
            )
            due = max(due + pause, time.monotonic())
            wait_awake(self._stopped, due - time.monotonic())

    def _maintain(self, maintain: Callable[[], object], turn: Turn) -> None:
        """Run `maintain` periodically until the watch stops.

        With the option `only_ours`, a run is skipped if outboxctl does not manage the pipeline.
        """

        def unless_foreign() -> object:
            if self._options.only_ours and (reason := self._check_ownership()):
                return f"skipped: {reason}"
            return maintain()

        repeat(
            unless_foreign,
            "maintenance",
            every_seconds=self._options.maintenance_seconds,
            stopped=self._stopped.is_set,
            wait=self._stopped.wait,
            clock=time.time,
            report=self._report,
            runs=self._maintenance_runs,
            turn=turn,
        )

    def _check_ownership(self) -> str | None:
        """Query the servers, and return the reason to skip outbox maintenance, or None if it should run.

        Maintenance runs only on pipelines that outboxctl manages. This means that either the connector was
        created by `outboxctl apply`, or the events are published by the built-in relay.
        """
        with postgres.connect_as_admin(self._definition, APPLICATION_NAME) as conn:
            if publisher.read_current(conn, self._definition) is Publisher.RELAY:
                return None
        with closing(HeartbeatCheck(self._definition.shards[0])) as check:
            return check.why_foreign()

    def _announce(self, line: str) -> None:
        """Log a message about an automatic restart, and send it as a notification."""
        self._report(line)
        answer = self.state.answer
        status = document.status(answer.facts, answer.verdict) if answer else None
        content = {"event": "restart", "restart": line, **status} if status else None
        self._send(content, f"pipeline {self._definition.pipeline}: {line}")

    def _notify(self, answer: Assessment) -> None:
        """Send a notification of the verdict in a new thread, if `notify.decide` says that one is due."""
        if not self._options.on_change and not self._options.notify_url:
            return
        self._notification, notice = notify.decide(
            self._notification, time.monotonic(), answer.verdict, repeat_seconds=self._options.repeat_seconds
        )
        if notice is not None:
            content = notify.document(notice, document.status(answer.facts, answer.verdict))
            message = notify.text(notice, self._definition.pipeline)
            threading.Thread(target=self._send, args=(content, message), name="notify").start()

    def _send(self, content: Mapping[str, object] | None, message: str) -> None:
        """Pass `content`, if any, to the `on_change` command, and post `message` to `notify_url`.

        Channels that are not configured are skipped. Failures are logged, not raised.
        """
        command, url = self._options.on_change, self._options.notify_url
        channels = [partial(notify.run_command, command, content)] if command and content else []
        channels += [partial(notify.post, url, message)] if url else []
        for send in channels:
            try:
                send()
            except OutboxError as error:
                self._report(f"notification failed: {error}")

    def _save(self) -> None:
        for shard in self._shards:
            shard.save()
