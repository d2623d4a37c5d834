"""Helpers for testing your consumers: a connection that never commits, and crash injection.

    with testing.connection(dsn) as conn:
        result = app.test([Event("OrderPlaced", {"total": 5}, key="42")], conn)
        assert result.processed == 1

`crash_matrix` starts your application several times and kills it at a different step each time, such as just
before the commit. A last run is allowed to finish. Your test then checks that each event took effect once.

STEPS lists the steps of a process that reads from Kafka. JOB_STEPS lists the steps of a DurableInbox worker.
"""

from __future__ import annotations

import inspect
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Any, Final

import psycopg

from outbox_connectors.shared.service.signals import require_posix
from outbox_consumers import application
from outbox_consumers.durable import DurableInbox
from outbox_consumers.durable.queue import JobQueue
from outbox_consumers.durable.worker import JobWorker
from outbox_consumers.failures import process_crashes
from outbox_consumers.failures.dead_letter import DeadLetters
from outbox_consumers.failures.parked import Parked
from outbox_consumers.handlers.database import Dsn, secret_of
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.loop.dispatcher import Dispatcher
from outbox_consumers.loop.group_member import GroupMember
from outbox_consumers.loop.unpark import Unparker

# step -> (class, method, kill before or after it). In the order of the loop.
STEPS: Final[Mapping[str, tuple[type, str, str]]] = {
    "fetched": (GroupMember, "fetch", "after"),
    "begun": (HandlerTransaction, "call", "before"),
    "handled": (HandlerTransaction, "call", "after"),
    "claimed": (Dispatcher, "_claim", "after"),
    "parked": (Parked, "park", "after"),
    "dead letter written": (DeadLetters, "add", "after"),
    "unparked": (Unparker, "take", "after"),
    "postponed": (Parked, "postpone", "after"),
    "about to commit": (HandlerTransaction, "commit", "before"),
    "committed": (HandlerTransaction, "commit", "after"),
    "about to store": (GroupMember, "store", "before"),
    "stored": (GroupMember, "store", "after"),
}
# The same for a worker of a durable inbox.
JOB_STEPS: Final[Mapping[str, tuple[type, str, str]]] = {
    "job taken": (JobWorker, "_take", "after"),
    "job worked": (HandlerTransaction, "call", "after"),
    "job postponed": (JobQueue, "fail", "after"),
    "job dead": (JobQueue, "mark_dead", "after"),
    "job about to commit": (HandlerTransaction, "commit", "before"),
    "job committed": (HandlerTransaction, "commit", "after"),
}
_MAY_BE_EMPTY: Final = ("_take", "take", "fetch")  # an empty result does not count as a step


@contextmanager
def connection(dsn: Dsn = "") -> Iterator[psycopg.Connection[Any]]:
    """Open a connection in a transaction that is rolled back on exit. Calling `commit()` raises an error."""
    conn = psycopg.connect(secret_of(dsn).value, client_encoding="UTF8")
    try:
        conn.execute("SELECT")
        with conn.transaction(force_rollback=True):
            yield conn
    finally:
        conn.close()


@dataclass(frozen=True, slots=True)
class Crash:
    """The result of one attempt by `crash_matrix` to kill the application under test.

    :param step: Where it was to be killed.
    :param nth: Which occurrence of that step.
    :param killed: False if it never got that far.
    """

    step: str
    nth: int
    killed: bool


def crash_matrix(
    reference: str,
    done: Callable[[], bool],
    *,
    steps: Sequence[str] = tuple(STEPS),
    nths: Sequence[int] = (1,),
    environ: Mapping[str, str] | None = None,
    folder: Path | None = None,
    patience: float = 30.0,
    before_each: Callable[[str], None] = lambda step: None,
) -> list[Crash]:
    """Test crash recovery by killing a new process of an application with SIGKILL at each step.

    :param reference: A Consumer or DurableInbox, as MODULE:APP.
    :param done: One last process runs until this returns true.
    :param steps: Names from STEPS for a process that reads from Kafka, or from JOB_STEPS for a worker.
    :param nths: With `(1, 3)`, each step is tested the first and the third time it is reached.
    :param environ: Additional environment variables.
    :param folder: The working directory.
    :param patience: A process that does not reach its step within this many seconds is stopped, with
        `killed=False`.
    :param before_each: Called with the step before its process starts, so that you can send more events.
    :raises TimeoutError: If the last process takes longer than `patience`.
    """
    require_posix("crash_matrix")

    crashes = []
    for step in steps:
        for nth in nths:
            before_each(step)
            child = _start(reference, step, nth, environ, folder)
            crashes.append(Crash(step, nth, _wait_for_kill(child, patience)))
    last = _start(reference, "", 0, environ, folder)
    try:
        end = time.monotonic() + patience
        while not done():
            if time.monotonic() > end or last.poll() is not None:
                raise TimeoutError(f"the last process did not finish within {patience} s")
            time.sleep(0.05)
        last.send_signal(signal.SIGTERM)
        last.wait(patience)
    finally:
        last.kill()
        last.wait()
    return crashes


def _start(
    reference: str, step: str, nth: int, environ: Mapping[str, str] | None, folder: Path | None
) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", __name__, reference, step, str(nth)]
    return subprocess.Popen(command, env=os.environ | (environ or {}), cwd=folder)


def _wait_for_kill(child: subprocess.Popen[bytes], patience: float) -> bool:
    try:
        return child.wait(patience) == -signal.SIGKILL
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()
        return False


def _kill_at(place: tuple[type, str, str], nth: int) -> None:
    owner, name, when = place
    original = getattr(owner, name)
    calls = 0

    def reach(moment: str, result: object = None) -> None:
        nonlocal calls
        if moment == when and (result or name not in _MAY_BE_EMPTY):
            calls += 1
            if calls == nth:
                os.kill(os.getpid(), signal.SIGKILL)

    def method(*arguments: Any, **named: Any) -> Any:
        reach("before")
        reach("after", result := original(*arguments, **named))
        return result

    async def coroutine(*arguments: Any, **named: Any) -> Any:
        reach("before")
        reach("after", result := await original(*arguments, **named))
        return result

    setattr(owner, name, wraps(original)(coroutine if inspect.iscoroutinefunction(original) else method))


def main(arguments: Sequence[str]) -> None:
    """Run an application and kill it at a step: `python -m outbox_consumers.testing MODULE:APP STEP NTH`."""
    reference, step, nth = arguments
    sys.path.insert(0, str(Path.cwd()))
    app = application.load(reference)
    process_crashes.MAX_CRASHES = sys.maxsize  # successive kills may hit one innocent event
    run: Callable[[], None] = app.run
    if step:
        _kill_at({**STEPS, **JOB_STEPS}[step], int(nth))
        if isinstance(app, DurableInbox):
            run = app.work if step in JOB_STEPS else app.receive
    run()


if __name__ == "__main__":
    main(sys.argv[1:])
