"""Restart failed tasks for `watch --restart-failed`, with backoff and a limited number of attempts.

Each attempt first checks that a restart is safe.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.formatting import duration
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules.failure_causes import is_too_large
from outbox_pipeline.watch.rules.relay import relayed

FIRST_PAUSE_SECONDS = 10.0  # Connect itself needs some seconds to start a task
LONGEST_PAUSE_SECONDS = 300.0
ATTEMPTS = 6  # consecutive attempts, over about five minutes; after that, an operator must step in
STEADY_SECONDS = 600.0  # a task that has run for this long has recovered


@dataclass(frozen=True, slots=True)
class RestartState:
    """The number of consecutive restart attempts, and the monotonic time of the next attempt."""

    attempts: int = 0
    due_at: float | None = None  # None: nothing has failed
    running_since: float | None = None
    suspended: bool = False


def decide(state: RestartState, now: float, *, failed: bool) -> tuple[RestartState, bool]:
    """Return the updated state and whether to restart the task now.

    Call this for every sample that includes the connector's status. The delay doubles after each unsuccessful
    attempt. The attempt count is reset once the task has run for STEADY_SECONDS.
    """
    if not failed:
        since = state.running_since if state.running_since is not None else now
        if now - since >= STEADY_SECONDS:
            return RestartState(running_since=since), False
        return replace(state, due_at=None, running_since=since), False
    state = replace(state, running_since=None)
    if state.suspended:
        return state, False
    if state.attempts >= ATTEMPTS:
        return replace(state, suspended=True), False
    if state.due_at is None:
        pause = backoff.delay(state.attempts + 1, FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        return replace(state, due_at=now + pause), False
    if now < state.due_at:
        return state, False
    attempts = state.attempts + 1
    pause = backoff.delay(attempts + 1, FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
    return replace(state, attempts=attempts, due_at=now + pause), True


def failed_task(facts: Facts) -> str | None:
    """Return the error line of a failed task that should be restarted, or None if there is no such task.

    A failed task is left alone in these cases:

    - The relay publishes the outbox, so the connector is not needed.
    - `outboxctl apply` did not create the connector.
    - The task failed on an oversized record or ran out of memory, so it would probably fail again.
    """
    connect = facts.connect
    if connect is None or connect.state in (None, "STOPPED") or relayed(facts) or facts.sample.why_foreign:
        return None
    traces = [task.trace_line for task in connect.tasks if task.state == "FAILED"]
    if connect.state == "FAILED":
        traces.append(connect.trace_line)
    if not traces or any(is_too_large(trace) for trace in traces):
        return None
    return traces[0] or "Kafka Connect did not report a reason"


class FailedTaskRestarts:
    """Restarts failed connector tasks in a background thread, one attempt at a time.

    The caller supplies two callbacks:

    - `restart` performs the restart. It returns False if the task has recovered in the meantime. It raises
      OutboxError if a restart is unsafe or a server does not respond.
    - `announce` receives a message for the operator about the outcome.

    The counters `done` and `refused` can be read from any thread.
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
        """Check the latest sample for a failed connector task, and restart the task if a restart is due.

        The restart runs in a background thread.
        """
        if facts.connect is None or (self._attempt is not None and self._attempt.is_alive()):
            return
        trace = failed_task(facts)
        before = self._state
        self._state, due = decide(before, self._clock(), failed=trace is not None)
        if self._state.suspended and not before.suspended:
            self._announce(
                f"connector {self._connector} failed again after {ATTEMPTS} restarts; automatic restarts "
                f"are suspended until it has run for {duration(STEADY_SECONDS)} without failing: {trace}"
            )
        if due and trace is not None:
            attempt = self._state.attempts
            self._attempt = threading.Thread(target=self._try, args=(attempt, trace), name="restart")
            self._attempt.start()

    def wait(self) -> None:
        if self._attempt is not None:
            self._attempt.join()

    def _try(self, attempt: int, trace: str) -> None:
        name = f"failed task of connector {self._connector}"
        try:
            restarted = self._restart()
        except OutboxError as error:
            self.refused += 1
            self._state = replace(self._state, attempts=self._state.attempts - 1)  # nothing was tried
            if str(error) != self._refused_because:  # do not repeat the same reason
                self._announce(f"{name} not restarted: {error}")
            self._refused_because = str(error)
            return
        self._refused_because = ""
        if restarted:
            self.done += not self._dry_run
            would = "would be restarted" if self._dry_run else "restarted"
            self._announce(f"{name} {would} (attempt {attempt} of {ATTEMPTS}): {trace}")
