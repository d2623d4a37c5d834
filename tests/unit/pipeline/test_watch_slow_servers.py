"""A server that is slow is waited for, and only one that is silent counts as unreachable."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Generic, NoReturn, TypeVar

import pytest

from outbox_connectors.errors import Unreachable
from outbox_pipeline.servers.answers import note_answer
from outbox_pipeline.watch.run.turns import LONGEST_TURN, Turns
from outbox_pipeline.watch.sources import pending, sampling
from outbox_pipeline.watch.sources.sampling import Sampler
from support.waiting import PATIENCE_SECONDS
from support.watch_samples import CONNECT, MIB, NAMES, POSTGRES, WAL

SILENCE_SECONDS = 0.5
Seen = TypeVar("Seen")


@dataclass(frozen=True)
class Source(Generic[Seen]):
    look: Callable[[], Seen]

    def close(self) -> None:
        """There is nothing to close."""


def slowly(result: Seen, seconds: float) -> Source[Seen]:
    """Return a source whose server answers many requests, for `seconds` in all."""

    def look() -> Seen:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            time.sleep(0.01)
            note_answer()
        return result

    return Source(look)


def test_a_slow_server_is_not_reported_unreachable_while_it_keeps_responding() -> None:
    postgres, connect = slowly(POSTGRES, 2 * SILENCE_SECONDS), slowly(CONNECT, 4 * SILENCE_SECONDS)
    assert not Sampler(NAMES, postgres, connect, None).take(silence_seconds=SILENCE_SECONDS).unreachable


def test_watch_does_not_time_out_rereading_postgres_because_kafka_connect_was_slow() -> None:
    ahead = slowly(replace(CONNECT, offset_lsn=WAL + MIB), 2 * SILENCE_SECONDS)
    sample = Sampler(NAMES, slowly(POSTGRES, 0.05), ahead, None).take(silence_seconds=SILENCE_SECONDS)
    assert sample.postgres == POSTGRES


def test_a_server_that_responds_but_never_finishes_is_reported_as_too_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pending, "SLOWEST_SECONDS", SILENCE_SECONDS)
    ended = threading.Event()

    def look() -> None:
        while not ended.wait(0.01):
            note_answer()

    endless = pending.PendingLook(look)
    silent = pending.PendingLook(lambda: ended.wait(PATIENCE_SECONDS))
    pending.await_looks([endless, silent], SILENCE_SECONDS)
    ended.set()
    assert (endless.too_slow, silent.too_slow) == (True, False)


@pytest.mark.parametrize(("allowance", "attempts"), [(PATIENCE_SECONDS, 1), (-PATIENCE_SECONDS, 2)])
def test_watch_retries_a_failed_request_only_if_its_own_process_was_stalled(
    monkeypatch: pytest.MonkeyPatch, allowance: float, attempts: int
) -> None:
    monkeypatch.setattr(sampling, "HELD_UP_SECONDS", allowance)
    failures: list[Unreachable] = []

    def look() -> NoReturn:
        failures.append(Unreachable("timed out"))
        raise failures[-1]

    assert Sampler(NAMES, Source(lambda: POSTGRES), Source(look), None).take().unreachable
    assert len(failures) == attempts


def test_a_slow_pipeline_delays_sampling_of_other_pipelines_only_for_a_limited_time() -> None:
    turns, began = Turns(1, SILENCE_SECONDS), time.monotonic()
    answered_at = [began]

    def enter() -> float:
        with turns:
            return time.monotonic()

    with ThreadPoolExecutor(1) as thread, turns:
        other = thread.submit(enter)
        while not wait([other], 0.01).done:
            answered_at.append(time.monotonic())
            note_answer()

    was_starved = any(later - earlier > SILENCE_SECONDS / 2 for earlier, later in pairwise(answered_at))
    assert was_starved or other.result() >= began + LONGEST_TURN * SILENCE_SECONDS
