"""Restart failed tasks for `watch --restart-failed`, with growing pauses and a limited number of attempts.

The pure function `decide` says when to restart. Before each attempt the restart guard checks whether it is
safe.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace

from outbox_connectors.errors import OutboxError
from outbox_connectors.service import backoff
from outbox_pipeline.connect import too_large_message
from outbox_pipeline.watch.facts import Facts
from outbox_pipeline.watch.rules.formatting import duration
from outbox_pipeline.watch.rules.relay import relayed

FIRST_PAUSE_SECONDS = 10.0  # Connect itself needs some seconds to start a task
LONGEST_PAUSE_SECONDS = 300.0
ATTEMPTS = 6  # in a row, in about five minutes; after that a person has to act
STEADY_SECONDS = 600.0  # a task that has run for this long has recovered


@dataclass(frozen=True, slots=True)
class RestartState:
    """The number of attempts in a row, and when the next one is due. Times are monotonic."""

    attempts: int = 0
    due_at: float | None = None  # None: nothing has failed
    running_since: float | None = None
    given_up: bool = False


def decide(state: RestartState, now: float, *, failed: bool) -> tuple[RestartState, bool]:
    """Decide whether to restart now. Pure; call it with every sample that saw the connector.

    The pause doubles after each attempt that did not help. Attempts are forgotten once the task has run for
    STEADY_SECONDS.
    """
    if not failed:
        since = state.running_since if state.running_since is not None else now
        if now - since >= STEADY_SECONDS:
            return RestartState(running_since=since), False
        return replace(state, due_at=None, running_since=since), False
    state = replace(state, running_since=None)
    if state.given_up:
        return state, False
    if state.attempts >= ATTEMPTS:
        return replace(state, given_up=True), False
    if state.due_at is None:
        pause = backoff.delay(state.attempts + 1, FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        return replace(state, due_at=now + pause), False
    if now < state.due_at:
        return state, False
    attempts = state.attempts + 1
    pause = backoff.delay(attempts + 1, FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
    return replace(state, attempts=attempts, due_at=now + pause), True


def failed_task(facts: Facts) -> str | None:
    """Return the trace line of a failed task if a restart may help; None if no task has failed.

    Also None if the relay publishes, if apply did not create the connector, and if a message or a row is too
    large, because the task then fails again at every start.
    """
    connect = facts.connect
    if connect is None or connect.state in (None, "STOPPED") or relayed(facts) or facts.sample.foreign:
        return None
    traces = [task.trace_line for task in connect.tasks if task.state == "FAILED"]
    if connect.state == "FAILED":
        traces.append(connect.trace_line)
    if not traces or any(too_large_message.is_sign(trace) for trace in traces):
        return None
    return traces[0] or "Connect gives no reason"


class FailedTaskRestarts:
    """Restarts failed tasks, one attempt at a time, in its own thread. Any thread may read the counts.

    `restart` raises OutboxError if the guard refuses or a server does not answer, and returns False if no
    task is failed any more. `announce` gets one line for each attempt and its outcome.
    """

    def __init__(
        self,
        connector: str,
        restart: Callable[[], bool],
        announce: Callable[[str], None],
        clock: Callable[[], float],
        *,
        dry_run: bool = False,
    ) -> None:
        self._connector, self._restart, self._announce = connector, restart, announce
        self._clock, self._dry_run = clock, dry_run
        self._state = RestartState()
        self._attempt: threading.Thread | None = None
        self._refused_because = ""
        self.done = 0
        self.refused = 0

    def consider(self, facts: Facts) -> None:
        """Update the state from a new sample, and start an attempt if one is due."""
        if facts.connect is None or (self._attempt is not None and self._attempt.is_alive()):
            return
        trace = failed_task(facts)
        before = self._state
        self._state, due = decide(before, self._clock(), failed=trace is not None)
        if self._state.given_up and not before.given_up:
            self._announce(
                f"connector {self._connector} failed again after {ATTEMPTS} restarts; it is not restarted "
                f"any more until it has run for {duration(STEADY_SECONDS)}: {trace}"
            )
        if due and trace is not None:
            attempt = self._state.attempts
            self._attempt = threading.Thread(target=self._try, args=(attempt, trace), name="restart")
            self._attempt.start()

    def wait(self) -> None:
        """Wait until the current attempt, if there is one, has ended."""
        if self._attempt is not None:
            self._attempt.join()

    def _try(self, attempt: int, trace: str) -> None:
        name = f"failed task of connector {self._connector}"
        try:
            restarted = self._restart()
        except OutboxError as error:
            self.refused += 1
            self._state = replace(self._state, attempts=self._state.attempts - 1)  # nothing was tried
            if str(error) != self._refused_because:  # the same reason once
                self._announce(f"{name} not restarted: {error}")
            self._refused_because = str(error)
            return
        self._refused_because = ""
        if restarted:
            self.done += not self._dry_run
            would = "would be restarted" if self._dry_run else "restarted"
            self._announce(f"{name} {would} (attempt {attempt} of {ATTEMPTS}): {trace}")
