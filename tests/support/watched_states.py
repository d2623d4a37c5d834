"""Watches that have run for a while, for the tests of the page and the terminal view."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from outbox_pipeline.watch.assessment import Assessment, AssessmentLog, Assessor
from outbox_pipeline.watch.sources.sample import GroupSample, KafkaSample, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from support.watch_samples import HEALTHY, MIB, NAMES, down, later, with_connect, with_outbox, with_slot


def watching(take: Callable[[], Sample], clock: Callable[[], float] = time.monotonic) -> AssessmentLog:
    """A watch whose every step assesses the sample that `take` gives."""
    assessor = Assessor(Thresholds(), extends_trend=True)
    return AssessmentLog(lambda: assessor.step(take()), clock)


def watched(samples: Sequence[Sample]) -> AssessmentLog:
    """A watch that has taken these samples."""
    state = watching(iter(samples).__next__)
    for _ in samples:
        state.step()
    return state


def answer_after(samples: Sequence[Sample]) -> Assessment:
    """The last assessment of a watch that has taken these samples."""
    answer = watched(samples).answer
    assert answer is not None
    return answer


def stopped_for(seconds: int, step: int = 60, start: Sample = HEALTHY) -> list[Sample]:
    """The connector is stopped while 50 rows and 1 MiB are written per second; the limit is 10,240 MiB."""
    stopped = with_connect(down(start), state="STOPPED", tasks=())
    return [
        with_slot(
            with_outbox(later(stopped, s, wal=s * MIB), inserted=50 * s), safe_wal_bytes=(10_240 - s) * MIB
        )
        for s in range(0, seconds + 1, step)
    ]


def crowded() -> Sample:
    """37 topics and 6 groups, with long names of wide letters. Only the first group has a problem."""
    ends = {(f"{number:02}.{'W' * 60}", 0): 5_000_000 for number in range(37)}
    first, *others = list(ends)[:6]
    groups = [GroupSample("請求" * 30, "EMPTY", 0, {first: 1})]
    groups += [GroupSample(f"reader-{key[0]}", "STABLE", 1, {key: ends[key]}) for key in others]
    names = replace(NAMES, pipeline="W" * 60, table=f"public.{'注文' * 30}")
    return replace(HEALTHY, names=names, kafka=KafkaSample(ends, {}, tuple(groups)))
