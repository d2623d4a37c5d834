"""Outages of the servers and the publishers, shared by several pipelines under load."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from enum import StrEnum

from fixtures.stack import Stack
from local_stack.instance import load
from local_stack.layout import Layout
from local_stack.processes import descendants, recorded
from support.waiting import until
from support.workload import Workload

EVENTS_BEFORE = 30
EVENTS_AFTERWARDS = 60  # more than the writer has aggregates
QUIET_AFTER_SECONDS = 1.0  # a graceful shutdown of the broker still happens under load


class Fault(StrEnum):
    RESTART = "restart"  # a graceful one
    FREEZE = "freeze"
    KILL = "kill"


def interrupt_service(stack: Stack, service: str, fault: Fault, seconds: float) -> None:
    """Take a server away for at least `seconds`, and wait until it works again."""
    ends_at = time.monotonic() + seconds
    if fault is Fault.FREEZE:
        process = recorded(load(Layout(), stack.name).pid_file(service))
        assert process is not None
        with _frozen(process.pid):
            time.sleep(seconds)
    else:
        stack.stop(service) if fault is Fault.RESTART else stack.kill(service)
        time.sleep(max(0.0, ends_at - time.monotonic()))
    stack.start(service)


def interrupt_relay(workload: Workload, fault: Fault, seconds: float) -> None:
    """Take a relay away for `seconds`."""
    pipeline = workload.pipeline
    relay = pipeline.process_of("relay")
    if fault is Fault.FREEZE:
        with _frozen(relay.pid):
            time.sleep(seconds)
        return

    pipeline.stop("relay") if fault is Fault.RESTART else pipeline.kill("relay")
    assert relay.returncode == (0 if fault is Fault.RESTART else -signal.SIGKILL)
    time.sleep(seconds)
    pipeline.serve("relay")


@contextmanager
def _frozen(parent: int) -> Iterator[None]:
    os.kill(parent, signal.SIGSTOP)  # first, so that it starts no further child
    children = descendants(parent)

    def send(number: signal.Signals) -> None:
        for pid in (*children, parent):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


def survive(
    outages: Sequence[Callable[[], object]],
    *,
    busy: Sequence[Workload],
    quiet: Sequence[Workload],
) -> None:
    """Cause the outages at the same time and under load, then wait until every event has taken effect.

    The `busy` pipelines get events throughout and afterwards. The `quiet` ones get none once the outage has
    started, so that no later event can hide a fault by unblocking a partition.
    """
    pipelines = (*busy, *quiet)
    for pipeline in pipelines:
        pipeline.writer.start()
    await_commits(pipelines, EVENTS_BEFORE)

    for pipeline in quiet:
        threading.Timer(QUIET_AFTER_SECONDS, pipeline.writer.stopped.set).start()
    with ThreadPoolExecutor(len(outages)) as threads:
        for outage in [threads.submit(outage) for outage in outages]:
            outage.result()

    await_commits(busy, EVENTS_AFTERWARDS)
    for pipeline in pipelines:
        pipeline.writer.stop()
    for pipeline in pipelines:
        pipeline.await_effects()


def await_commits(pipelines: Sequence[Workload], count: int) -> None:
    """Wait until each writer has committed `count` more events."""
    goals = [(pipeline.writer.committed, len(pipeline.writer.committed) + count) for pipeline in pipelines]
    until(lambda: all(len(committed) >= goal for committed, goal in goals), f"{count} commits of each writer")
