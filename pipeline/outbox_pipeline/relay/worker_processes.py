"""Start the relay's worker processes, restart them after a crash, and stop them together.

Workers are processes rather than threads, because building records in Python is CPU-bound. Workers can be
added or removed at any time and on any machine.
"""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from threading import Event, Lock, Thread
from typing import Final

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, OutboxError
from outbox_connectors.shared.service.signals import trace_crashes
from outbox_connectors.shared.service.supervisor import ProcessExit, Supervisor
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline.relay.health import (
    REPORT_SECONDS,
    MetricSource,
    MonitoredRelay,
    RelayCounters,
    WorkerReport,
    serve_health,
)
from outbox_pipeline.relay.settings import RelaySettings
from outbox_pipeline.relay.wakeup import Waiter
from outbox_pipeline.relay.worker import RelayWorker, UnwritableRows

# More objects than a batch allocates. With Python's default of 700, garbage collection takes a third of the
# time spent building records.
COLLECTION_OBJECTS: Final = 100_000
FIRST_PAUSE_SECONDS: Final = 1.0
LONGEST_PAUSE_SECONDS: Final = 5.0
# Killing a worker after this time loses nothing: the next owner of a stripe sends its batch again.
GRACE_SECONDS: Final = 60.0
STARTED: Final = True  # a worker's first message


def supervise(
    definition: Definition,
    stripes: int,
    settings: RelaySettings,
    *,
    on_progress: OnProgress,
    stop: Event,
    waiter: Waiter,
    listen: tuple[str, int] | None,
    maintenance: MetricSource,
) -> RelayCounters:
    """Run `settings.workers` processes until all of them are done or `stop` is set.

    A killed worker is restarted. A permanent error stops all workers and is raised. An error is also raised
    if a process fails during startup, since every restart would fail too. A worker that does not stop within
    GRACE_SECONDS is killed. If the parent process is killed, the workers exit as well. `listen` is the (host,
    port) for the combined health status and metrics.
    """
    processes = _WorkerProcesses(definition, stripes, settings, on_progress, stop)

    # The tracker would unblock SIGINT again if it were started with the first process.
    resource_tracker.ensure_running()
    supervisor = Supervisor(
        [str(number) for number in range(settings.workers)],
        processes,
        multiprocessing.get_context("spawn"),
        blocked=(signal.SIGINT,),  # Ctrl-C reaches the whole process group; the parent decides what it means
        grace=GRACE_SECONDS,
        first_pause=FIRST_PAUSE_SECONDS,
        longest_pause=LONGEST_PAUSE_SECONDS,
    )

    shown = MonitoredRelay(
        definition.pipeline, settings.workers, processes.current, lambda: processes.total, maintenance
    )
    with serve_health(shown, listen, on_progress):
        supervisor.run(stop.is_set, waiter)

    if processes.failure:
        raise processes.failure
    return processes.total


@dataclass(slots=True)
class _WorkerProcesses:
    """Starts the worker processes of a relay and collects their reports."""

    definition: Definition
    stripes: int
    settings: RelaySettings
    on_progress: OnProgress
    stop: Event
    started: set[str] = field(default_factory=set)  # processes whose worker has started
    reports: dict[str, WorkerReport] = field(default_factory=dict)  # the last report of each running worker
    total: RelayCounters = field(default_factory=RelayCounters)  # the sum for workers that have ended
    failure: OutboxError | None = None

    def current(self) -> tuple[WorkerReport, ...]:
        """Return the latest report of each running worker. Called from the HTTP server's thread."""
        return tuple(dict(self.reports).values())

    def target(self, place: str, channel: Connection) -> tuple[Callable[..., object], tuple[object, ...]]:
        self.started.discard(place)
        self.reports[place] = WorkerReport()
        return _work, (self.definition, self.stripes, self.settings, channel)

    def ask_to_stop(self, process: BaseProcess, channel: Connection | None) -> None:
        if channel is not None:
            channel.send("stop")

    def receive(self, place: str, message: object) -> None:
        if message is STARTED:
            self.started.add(place)
        elif isinstance(message, WorkerReport):
            self.reports[place] = message
        elif isinstance(message, UnwritableRows):  # the others publish what they can
            self.failure = self.failure or message
        elif isinstance(message, OutboxError):
            self._fail(message)
        else:
            self.report(place, str(message))

    def handle_exit(self, ended: ProcessExit) -> bool:
        report = self.reports.pop(ended.place, None)
        if report is not None:  # for a killed worker, use the last counters that it reported
            self.total += report.counters

        if ended.stopping or self.stop.is_set() or ended.code == 0:
            return False
        if ended.code > 0 and ended.place not in self.started:
            self._fail(
                Failed(
                    f"a worker process cannot start (exit {ended.code}, see the error above)",
                    remedy="if your own program calls relay.run with workers, put that call under the guard "
                    '`if __name__ == "__main__":`',
                )
            )

        self.on_progress(f"worker {ended.place} died (exit {ended.code}), starting another")
        return True

    def report(self, place: str, text: str) -> None:
        label = "warning: " if text.startswith("warning: ") else ""  # it sets the level in a JSON log
        self.on_progress(f"{label}worker {place}: {text.removeprefix(label)}")

    def _fail(self, error: OutboxError) -> None:
        self.failure = self.failure or error
        raise error


def _work(definition: Definition, stripes: int, settings: RelaySettings, channel: Connection) -> None:
    trace_crashes()
    gc.set_threshold(COLLECTION_OBJECTS)
    # A service manager may send SIGTERM to every process. The parent decides when this worker stops.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    stop, waiter, ended = Event(), Waiter(), Event()

    def listen() -> None:
        with contextlib.suppress(EOFError, OSError):  # the parent is gone
            channel.recv()
        stop.set()
        waiter.wake()

    sending = Lock()

    def send_to_parent(message: object) -> None:
        with sending, contextlib.suppress(OSError):  # the parent is gone
            channel.send(message)

    def report() -> None:
        while not ended.wait(REPORT_SECONDS):
            send_to_parent(worker.report)

    send_to_parent(STARTED)
    Thread(target=listen, daemon=True).start()
    worker = RelayWorker(definition, stripes, settings, on_progress=send_to_parent, waiter=waiter, stop=stop)
    reporter = Thread(target=report, daemon=True)
    reporter.start()

    try:
        worker.run()
    except OutboxError as error:
        send_to_parent(error)
    finally:
        ended.set()
        reporter.join()
        send_to_parent(worker.report)
