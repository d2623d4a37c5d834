"""When `watch --restart-failed` restarts a task, and which."""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.errors import Refused
from outbox_pipeline.watch.actions.restarts import (
    ATTEMPTS,
    STEADY_SECONDS,
    FailedTaskRestarts,
    RestartState,
    decide,
    failed_task,
)
from outbox_pipeline.watch.estimates.facts import Facts, facts_of
from outbox_pipeline.watch.sources.sample import Sample, TaskSample
from outbox_pipeline.watch.thresholds import Thresholds
from support.watch_samples import HEALTHY, history_of, relayed, with_connect

FAILED = with_connect(HEALTHY, tasks=(TaskSample(0, "FAILED", "password authentication failed"),))


def attempts(seconds: range, failed: range) -> tuple[list[int], RestartState]:
    """The moments of restarts in samples of each second, while the task fails in `failed`."""
    state, moments = RestartState(), []
    for second in seconds:
        state, due = decide(state, float(second), failed=second in failed)
        if due:
            moments.append(second)
    return moments, state


def facts(sample: Sample) -> Facts:
    return facts_of(history_of([sample]), sample, Thresholds())


def test_watch_does_not_restart_a_connector_task_that_is_running() -> None:
    assert attempts(range(2000), range(0))[0] == []


def test_automatic_restarts_back_off_exponentially_up_to_a_maximum_count() -> None:
    moments, state = attempts(range(5000), range(5000))
    assert moments == [10, 30, 70, 150, 310, 610]
    assert len(moments) == ATTEMPTS
    assert state.suspended


def test_a_task_that_runs_only_briefly_does_not_reset_the_restart_count() -> None:
    state, due = RestartState(), False
    for second in range(11):
        state, due = decide(state, float(second), failed=True)
    assert due
    state, _ = decide(state, 12.0, failed=False)
    state, _ = decide(state, 14.0, failed=True)
    assert (state.attempts, state.due_at) == (1, 34.0)


def test_restart_count_resets_after_the_task_runs_steadily() -> None:
    state = RestartState(attempts=ATTEMPTS, suspended=True)
    state, _ = decide(state, 0.0, failed=False)
    state, _ = decide(state, STEADY_SECONDS - 1, failed=False)
    assert state.suspended
    state, _ = decide(state, STEADY_SECONDS, failed=False)
    assert (state.attempts, state.suspended) == (0, False)


def test_a_failed_task_is_restarted_only_when_a_restart_can_help() -> None:
    assert failed_task(facts(HEALTHY)) is None
    assert failed_task(facts(FAILED)) == "password authentication failed"
    assert failed_task(facts(replace(FAILED, why_foreign="made by another tool"))) is None
    assert failed_task(facts(relayed(FAILED))) is None
    too_large = "RecordTooLargeException: The message is 2000000 bytes"
    large = with_connect(FAILED, tasks=(TaskSample(0, "FAILED", too_large),))
    assert failed_task(facts(large)) is None
    assert failed_task(facts(with_connect(FAILED, state="STOPPED"))) is None


class Guard:
    """Refuses the first attempts."""

    def __init__(self, refusals: int) -> None:
        self.left, self.restarts = refusals, 0

    def __call__(self) -> bool:
        if self.left:
            self.left -= 1
            raise Refused("rows could be lost")
        self.restarts += 1
        return True


def test_watch_logs_a_refused_task_restart_once_and_does_not_count_it_as_an_attempt() -> None:
    said: list[str] = []
    now = [0.0]
    guard = Guard(refusals=20)
    restarts = FailedTaskRestarts("shop", guard, said.append, lambda: now[0])
    while not guard.restarts:
        now[0] += 1.0
        restarts.consider(facts(FAILED))
        restarts.wait()
    assert [line for line in said if "not restarted" in line] == [said[0]]
    assert "restarted (attempt 1 of 6)" in said[1]
    assert (restarts.done, restarts.refused) == (1, 20)
