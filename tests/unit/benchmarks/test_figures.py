"""How the benchmark decides."""

from __future__ import annotations

import json
from dataclasses import asdict

import pytest

from benchmarks.figures import (
    OURS,
    Figure,
    Goal,
    Run,
    Work,
    number,
    percentile,
    spread,
    tables,
    with_revisions,
)
from benchmarks.rounds import is_warm, rotated

RATE, DELAY = Work("rate", "events/s"), Work("delay", "ms")


def run(goal: Goal, ours: tuple[float, ...], peer: tuple[float, ...], *, warm: bool = True) -> Run:
    figures = (Figure(RATE, OURS, ours, warm), Figure(RATE, "peer", peer, warm))
    return Run("make bench", "abcdef0", "2026-01-01", 2, 1.0, figures, (goal,))


def test_benchmark_compares_each_measurement_with_the_baseline_of_the_same_repetition() -> None:
    [outcome] = run(Goal(RATE, "peer", at_least=2), (200, 20, 200), (100, 10, 100)).outcomes()
    assert (outcome.ratios, outcome.verdict) == ((2, 2, 2), "met")


@pytest.mark.parametrize(
    ("goal", "verdict"),
    [
        (Goal(RATE, "peer", at_least=1.8), "met"),
        (Goal(RATE, "peer", at_least=1.9), "undecided"),  # although the median is above it
        (Goal(RATE, "peer", at_least=2.3), "missed"),
        (Goal(RATE, "peer", at_most=2.2), "met"),
        (Goal(RATE, "peer", at_most=1.9), "undecided"),
        (Goal(RATE, None, at_most=17), "missed"),
        (Goal(RATE, "peer"), ""),
    ],
)
def test_a_benchmark_is_inconclusive_if_its_target_lies_within_the_measured_range(
    goal: Goal, verdict: str
) -> None:
    assert [one.verdict for one in run(goal, (18, 20, 22), (10, 10, 10)).outcomes()] == [verdict]


def test_a_benchmark_with_few_rounds_or_cold_servers_is_inconclusive() -> None:
    goal = Goal(RATE, "peer", at_least=1)
    runs = run(goal, (9, 9), (1, 1)), run(goal, (9, 9, 9), (1, 1, 1), warm=False)
    assert [one.verdict for each in runs for one in each.outcomes()] == ["undecided", "undecided (cold)"]


def test_benchmark_result_range_excludes_more_outliers_with_more_repetitions() -> None:
    assert [spread(range(1, n + 1)) for n in (1, 3, 7, 8, 15)] == [(1, 1), (1, 3), (1, 7), (2, 7), (4, 12)]


def test_benchmark_goals_allow_a_5_percent_regression_from_an_earlier_revision() -> None:
    added = with_revisions([Goal(RATE, "a"), Goal(RATE, "b"), Goal(DELAY, "a")], ["abcdef0"])[3:]
    assert added == [Goal(RATE, "abcdef0", at_least=0.95), Goal(DELAY, "abcdef0", at_most=1.05)]


@pytest.mark.parametrize(
    ("speeds", "compiling", "warm"),
    [
        ([10], 0.01, True),
        ([10], 0.07, False),
        ([10, 12], 0.07, False),
        ([12, 10, 12], 0.07, True),
        ([10, 10], 0.3, False),
    ],
)
def test_benchmark_warmup_finishes_once_jit_compilation_and_throughput_level_off(
    speeds: list[float], compiling: float, warm: bool
) -> None:
    assert is_warm(speeds, compiling) is warm


def test_a_benchmark_run_round_trips_through_json() -> None:
    own = run(Goal(RATE, "peer", at_least=1), (1234.5, 2000, 3000), (1, 2, 3))
    assert Run.of(json.loads(json.dumps(asdict(own)))) == own
    assert "2,000 (1,230 to 3,000) events/s" in tables(own)


def test_benchmark_math_and_formatting_helpers_return_expected_values() -> None:
    assert [percentile(range(1, 101), percent) for percent in (50, 99, 100)] == [50, 99, 100]
    assert [number(n) for n in (0.14159, 14.159, 141.59, 14159.4)] == ["0.142", "14.2", "142", "14,200"]
    assert [rotated("abc", by) for by in (0, 1, 5)] == [list("abc"), list("bca"), list("cab")]
