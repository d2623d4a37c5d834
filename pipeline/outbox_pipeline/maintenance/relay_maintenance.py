"""Run reconciliation and pruning inside the relay, so that `outboxctl watch` is not needed.

A running relay does this in a child process with a lower priority, because a thread would compete with the
worker for the interpreter. If an outbox has several relays, an advisory lock ensures that only one of them
does this work. `outboxctl watch` does not take the lock, because concurrent comparisons and pruning runs are
safe.

A process releases the lock when its comparison fails, because another relay may still be able to reach Kafka.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection as Channel
from multiprocessing.process import BaseProcess
from threading import Event, Thread
from typing import Final

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError, Refused
from outbox_connectors.shared.postgres.table_locks import TableBusy
from outbox_connectors.shared.service.supervisor import ProcessExit, Supervisor
from outbox_connectors.shared.text.escaping import unwrap_lines
from outbox_connectors.shared.text.formatting import count, duration
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.live_pipeline import Pipeline, open_pipeline
from outbox_pipeline.maintenance import prune, relay_metrics, routine
from outbox_pipeline.maintenance.relay_backlog import BacklogReader
from outbox_pipeline.maintenance.relay_metrics import STALE_SECONDS, MaintenanceReport
from outbox_pipeline.reconciliation import Reconciler, ReconciliationStatus, delivery
from outbox_pipeline.reconciliation.status import Awaited
from outbox_pipeline.relay import maintenance_rights
from outbox_pipeline.relay.health import MetricSource
from outbox_pipeline.relay.other_databases import Monitor
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.servers.state.relay_names import relay_names

APPLICATION_NAME: Final = "outboxctl maintenance"
START_SECONDS: Final = 5.0  # the workers start first
COMPARE_SECONDS: Final = 10.0  # between two comparisons, and between two attempts to take the lock
SETTLE_SECONDS: Final = 2.0  # how long a comparison waits for rows in flight
HAND_OVER_SECONDS: Final = 15.0  # pause after releasing the lock, so that other relays can take it first
CHECK_SECONDS: Final = 2.0  # between two checks of the session with the lock
FIRST_PRUNE_SECONDS: Final = 60.0
PRUNE_SECONDS: Final = 6 * 3600.0  # or `outbox.retention`, if that is shorter
RETRY_PRUNE_SECONDS: Final = 600.0  # after a failure; the alert OutboxNotMaintained allows for three attempts
IDLE_SESSION_MS: Final = 60_000  # a process that is frozen for this long loses the lock
NICENESS: Final = 10


@dataclass(frozen=True, slots=True)
class LogLine:
    """A line for the relay's log."""

    text: str
    is_warning: bool = False


def settle_seconds(previous: ReconciliationStatus | None) -> float:
    """Return how many seconds the next comparison should wait for rows in flight.

    The result is 0 while a row is blocked, because waiting would needlessly repeat the queries ten times a
    second.
    """
    if previous is None or not previous.in_flight:
        return SETTLE_SECONDS
    is_blocked = previous.at - (previous.compared_until or 0.0) > 2 * COMPARE_SECONDS
    return 0.0 if is_blocked else SETTLE_SECONDS


def describe_problem(status: ReconciliationStatus, comparing_since: float) -> str:
    """Describe the most important problem that a comparison found and its next step, or return "".

    `comparing_since` is the time of this process's first comparison, by the database's clock.
    """
    if status.missing:
        ids = f" (such as {', '.join(status.missing_ids[:3])})" if status.missing_ids else ""
        missing = count(status.missing, "event is", "events are")
        return f"{missing} missing from Kafka{ids}; run {outboxctl('recover')} to publish them again"
    if status.unknown:
        return (
            f"it is not known whether {count(status.unknown, 'event')} reached Kafka; run "
            f"{outboxctl('status')}"
        )
    if status.unavailable:
        return f"published events are not verified: {status.unavailable}; {status.remedy}"
    if status.at - max(status.compared_until or 0.0, comparing_since) > STALE_SECONDS:
        if status.awaited is Awaited.PUBLISHER:  # the published rows are still compared
            return (
                f"a row has been unpublished for more than {duration(STALE_SECONDS)}; run "
                f"{outboxctl('status')}"
            )
        return (
            f"events have not been verified for more than {duration(STALE_SECONDS)}, because the check is "
            f"waiting for {status.waiting_for or 'a server'}; run {outboxctl('status')}"
        )
    return ""


def _compares(definition: Definition) -> bool:
    return definition.keeps_history and definition.has_kafka


class _Jobs:
    """Runs the comparison and the pruning. A failure is logged and counted, and never raised."""

    def __init__(
        self, definition: Definition, reconciler: Reconciler, log: Callable[[LogLine], None]
    ) -> None:
        self.report = MaintenanceReport()
        self._definition, self._reconciler, self._log = definition, reconciler, log
        self._subject = ""  # identifies the last problem that was logged
        self._comparing_since: float | None = None

    def check_rights(self, conn: Connection) -> None:
        target = CommandTarget.of(self._definition)
        for finding in maintenance_rights.check(conn, self._definition, only_current_role=True):
            self._log(LogLine(f"{finding.cause}; {target.address(finding.next_step)}", is_warning=True))

    def compare(self) -> bool:
        """Compare the new rows with Kafka, and log any new problem. Returns False on failure."""
        if not _compares(self._definition):
            return True

        self.report = replace(self.report, excused_at=None)
        try:
            status = delivery.catch_up(self._reconciler, settle_seconds(self.report.status), lambda _: None)
        except OutboxError as error:
            self.report = replace(self.report, compared_at=None, failures=self.report.failures + 1)
            # The text of an error varies from one attempt to the next, but its remedy does not.
            problem, subject = f"published events are not verified: {error}", f"error: {error.remedy}"
        else:
            compared_at = None if status.unavailable else time.monotonic()
            self.report = replace(self.report, status=status, compared_at=compared_at)
            self._comparing_since = self._comparing_since or status.at
            problem = subject = describe_problem(status, self._comparing_since)

        if subject != self._subject:
            self._log(LogLine(problem or "published events are verified again", is_warning=bool(problem)))
        self._subject = subject
        return self.report.compared_at is not None

    def prune(self) -> None:
        """Do what `outboxctl prune` does, unless a connector has become the publisher."""
        try:
            with open_pipeline(self._definition, APPLICATION_NAME, self._log_warnings) as pipeline:
                if publisher.read_current(pipeline.conn, self._definition) is not Publisher.RELAY:
                    return
                now = prune.read_clock(pipeline.conn)
                created = self._create_partitions(pipeline, now)
                pruned = prune.prune(pipeline, now)
        except (OutboxError, psycopg.Error) as error:
            problem = unwrap_lines(str(error))
        else:
            problem = pruned.stopped
            if summary := str(routine.MaintenanceResult(created, pruned)):
                self._log(LogLine(f"maintenance: {summary}"))

        failed = bool(problem)
        self.report = replace(self.report, pruning_failed=failed, failures=self.report.failures + failed)
        if failed:
            self._log(LogLine(f"maintenance failed: {problem}", is_warning=True))

    def _log_warnings(self, progress: str) -> None:
        if progress.startswith("warning: "):
            self._log(LogLine(progress.removeprefix("warning: "), is_warning=True))

    def _create_partitions(self, pipeline: Pipeline, now: datetime) -> tuple[str, ...]:
        try:
            return routine.create_partitions(pipeline.conn, self._definition, now)
        except (Refused, TableBusy) as error:
            # This must not raise an alert: a relay that does not own the table leaves it to the owner.
            self._log(LogLine(f"no partitions were created: {error}", is_warning=True))
            return ()


def _try_lock(conn: Connection, definition: Definition) -> bool:
    ((taken,),) = conn.execute(
        statements.get("relay_try_maintenance_lock"), {"lock": relay_names(definition).lock}
    )
    return bool(taken)


def run_once(definition: Definition, log: Callable[[LogLine], None]) -> MaintenanceReport:
    """Compare and prune in this process, unless another relay holds the lock. May raise Unreachable."""
    with (
        postgres.connect_as_admin(definition, APPLICATION_NAME) as conn,
        Reconciler(definition) as reconciler,
    ):
        jobs = _Jobs(definition, reconciler, log)
        if _try_lock(conn, definition):
            jobs.check_rights(conn)
            jobs.compare()
            jobs.prune()
        return jobs.report


@contextmanager
def running(
    definition: Definition, log: Callable[[LogLine], None], monitor: Monitor, *, measure_backlog: bool
) -> Iterator[MetricSource]:
    """Run the child process and `monitor` until the block ends, and yield the source of their metrics.

    The process is restarted if it exits. It is killed when the block ends, which is safe because both jobs
    can be interrupted at any point. With `measure_backlog`, a daemon thread also reads the backlog. That
    thread is not joined.
    """
    process, stop = _Process(definition, log), Event()
    supervisor = Supervisor(
        ["maintenance"],
        process,
        multiprocessing.get_context("spawn"),
        blocked=(signal.SIGINT, signal.SIGTERM),  # they may reach the whole process group
        grace=START_SECONDS,
        first_pause=START_SECONDS,
        longest_pause=FIRST_PRUNE_SECONDS,
    )

    def supervise() -> None:
        if not stop.wait(START_SECONDS):
            resource_tracker.ensure_running()  # it would unblock the signals if the child started it
            supervisor.run(stop.is_set)

    thread = Thread(target=supervise, name="maintenance", daemon=True)
    thread.start()

    backlog = BacklogReader(definition, lambda text: log(LogLine(text, is_warning=True)))
    if measure_backlog:
        Thread(target=backlog.run, args=(stop,), name="backlog", daemon=True).start()

    try:
        with monitor.running():
            yield lambda: relay_metrics.readings(
                process.latest,
                backlog.latest,
                time.monotonic(),
                compares=_compares(definition),
                other_databases=monitor.count,
            )
    finally:
        stop.set()
        thread.join()


class _Process:
    """Manages the child process from the parent, and receives its reports."""

    def __init__(self, definition: Definition, log: Callable[[LogLine], None]) -> None:
        self.latest = MaintenanceReport(excused_at=time.monotonic())
        self._definition, self._log = definition, log
        self._earlier_failures = 0  # of the processes that have exited

    def target(self, place: str, channel: Channel) -> tuple[Callable[..., object], tuple[object, ...]]:
        return _work, (self._definition, channel)

    def ask_to_stop(self, process: BaseProcess, channel: Channel | None) -> None:
        process.kill()

    def receive(self, place: str, message: object) -> None:
        if isinstance(message, MaintenanceReport):
            self.latest = replace(message, failures=self._earlier_failures + message.failures)
        elif isinstance(message, LogLine):
            self._log(message)

    def handle_exit(self, ended: ProcessExit) -> bool:
        if ended.code and not ended.stopping:
            self.report(ended.place, f"exited with code {ended.code}, and will be restarted")
        self._earlier_failures = self.latest.failures + bool(ended.code)
        # A pruning run that kills the process, for example by exhausting the memory, cannot report itself.
        crashed = True if ended.code and not ended.stopping else None
        self.latest = MaintenanceReport(pruning_failed=crashed, failures=self._earlier_failures)
        return not ended.stopping

    def report(self, place: str, text: str) -> None:
        self._log(LogLine(f"the {place} process {text}", is_warning=True))


def _work(definition: Definition, channel: Channel) -> None:
    os.nice(NICENESS)
    os._exit(_Child(definition, channel).run())  # without waiting for a Kafka client that a thread is using


class _Child:
    """The child process.

    The parent never writes to `channel`, so the channel becomes readable only when the parent closes its end.
    """

    def __init__(self, definition: Definition, channel: Channel) -> None:
        self._definition, self._channel = definition, channel
        self._jobs = _Jobs(definition, Reconciler(definition), self._send)
        self._prune_at = self._prune_time(FIRST_PRUNE_SECONDS)
        self._has_checked_rights = False

    def run(self) -> int:
        """Run the jobs in a thread whenever this process has the lock.

        Returns an exit code if the lock is lost, the thread crashes or the parent exits.
        """
        while conn := self._wait_for_lock():
            gave_up = Event()
            thread = Thread(target=self._repeat_jobs, args=(gave_up,), daemon=True)
            thread.start()
            with suppress(psycopg.Error), conn:
                while thread.is_alive() and not self._channel.poll(CHECK_SECONDS):
                    conn.execute("SELECT")  # so that the session is not idle

            if not gave_up.is_set():
                return 0 if thread.is_alive() else 1
            if self._channel.poll(HAND_OVER_SECONDS):
                break
        return 0

    def _wait_for_lock(self) -> Connection | None:
        while True:
            excused_at = None
            with suppress(OutboxError, psycopg.Error), ExitStack() as opened:  # the workers log any outage
                conn = opened.enter_context(postgres.connect_as_admin(self._definition, APPLICATION_NAME))
                conn.execute(statements.get("relay_set_session"), {"idle_milliseconds": str(IDLE_SESSION_MS)})
                if _try_lock(conn, self._definition):
                    opened.pop_all()
                    return conn
                excused_at = time.monotonic()

            # Outdated results would keep an alert firing after another relay has seen the problem resolved.
            self._jobs.report = MaintenanceReport(failures=self._jobs.report.failures, excused_at=excused_at)
            self._send(self._jobs.report)
            self._prune_at = min(self._prune_at, self._prune_time(RETRY_PRUNE_SECONDS))
            if self._channel.poll(COMPARE_SECONDS):
                return None

    def _repeat_jobs(self, gave_up: Event) -> None:
        """Compare and prune until a comparison fails, and then set `gave_up`."""
        jobs = self._jobs
        if not self._has_checked_rights:
            with (
                suppress(OutboxError, psycopg.Error),
                postgres.connect_as_admin(self._definition, APPLICATION_NAME) as conn,
            ):
                jobs.check_rights(conn)
                self._has_checked_rights = True

        while True:
            compared = jobs.compare()
            self._send(jobs.report)
            if time.monotonic() >= self._prune_at:
                jobs.prune()
                self._send(jobs.report)
                pause = RETRY_PRUNE_SECONDS if jobs.report.pruning_failed else PRUNE_SECONDS
                self._prune_at = self._prune_time(pause)

            if not compared:
                gave_up.set()
                return
            time.sleep(COMPARE_SECONDS)

    def _prune_time(self, pause: float) -> float:
        return time.monotonic() + min(pause, self._definition.outbox.retention.total_seconds())

    def _send(self, message: object) -> None:
        with suppress(OSError):  # the parent is gone
            self._channel.send(message)
