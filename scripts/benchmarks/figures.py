"""Figures, goals and their verdicts as values, and the table that shows them. No I/O."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any, NamedTuple

OURS = "ours"
LEAST_ROUNDS = 3
CONFIDENCE = 0.9
NO_SLOWER = 0.05  # without a tolerance, equal code could never be found to be no slower


class Work(NamedTuple):
    """Something that is measured for several variants."""

    name: str
    unit: str

    @property
    def more_is_better(self) -> bool:
        return self.unit.endswith("/s")


@dataclass(frozen=True, slots=True)
class Figure:
    """What one variant achieved in each round."""

    work: Work
    variant: str
    rounds: tuple[float, ...]
    warm: bool = True  # False if the servers were still getting faster when the warm-up's time was up


@dataclass(frozen=True, slots=True)
class Goal:
    """The ratio of a variant to a reference that is aimed at. Without a bound, the ratio is only shown."""

    work: Work
    reference: str | None  # None: the bound is in the unit of the work
    at_least: float | None = None
    at_most: float | None = None
    variant: str = OURS

    @property
    def aim(self) -> str:
        if self.at_least is not None:
            return f"≥ {self.at_least:g}"
        return "" if self.at_most is None else f"≤ {self.at_most:g}"

    def admits(self, value: float) -> bool:
        return (self.at_least or -math.inf) <= value <= (self.at_most or math.inf)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The ratios of a goal, one for each round."""

    goal: Goal
    ratios: tuple[float, ...]
    warm: bool

    @property
    def verdict(self) -> str:
        """`met` or `missed` if the whole spread is on one side of the aim, otherwise `undecided`."""
        if not self.goal.aim:
            return ""
        sides = {self.goal.admits(end) for end in spread(self.ratios)}
        if len(sides) > 1 or len(self.ratios) < LEAST_ROUNDS or not self.warm:
            return "undecided" if self.warm else "undecided (cold)"
        return "met" if sides.pop() else "missed"


@dataclass(frozen=True, slots=True)
class Run:
    """Everything that one run found; `dataclasses.asdict` gives its JSON."""

    command: str
    commit: str
    day: str
    cores: int
    scale: float
    figures: tuple[Figure, ...]
    goals: tuple[Goal, ...]

    @classmethod
    def of(cls, document: Mapping[str, Any]) -> Run:
        figures = (
            Figure(Work(*one["work"]), one["variant"], tuple(one["rounds"]), one["warm"])
            for one in document["figures"]
        )
        goals = (Goal(**{**one, "work": Work(*one["work"])}) for one in document["goals"])
        return cls(**{**document, "figures": tuple(figures), "goals": tuple(goals)})

    @property
    def is_trial(self) -> bool:
        """Whether it has too few rounds to mean anything. A part may measure some of its figures once."""
        return all(len(figure.rounds) < LEAST_ROUNDS for figure in self.figures)

    def outcomes(self) -> Iterator[Outcome]:
        """Divide round by round, since a disturbance slows both variants of a round."""
        found = {(figure.work, figure.variant): figure for figure in self.figures}
        for goal in self.goals:
            own = found.get((goal.work, goal.variant))
            if own and goal.reference is None:
                yield Outcome(goal, own.rounds, own.warm)
            elif own and (other := found.get((goal.work, str(goal.reference)))):
                ratios = tuple(a / b for a, b in zip(own.rounds, other.rounds, strict=True))
                yield Outcome(goal, ratios, own.warm)


def with_revisions(goals: Sequence[Goal], revisions: Collection[str]) -> list[Goal]:
    """Add for each work that has a goal: ours is no worse than each earlier revision."""
    return [
        *goals,
        *(
            Goal(work, name, at_least=1 - NO_SLOWER)
            if work.more_is_better
            else Goal(work, name, at_most=1 + NO_SLOWER)
            for name in revisions
            for work in dict.fromkeys(goal.work for goal in goals)
        ),
    ]


def percentile(values: Collection[float], percent: float) -> float:
    """Return the smallest value that `percent` percent of the values do not exceed (nearest rank)."""
    return sorted(values)[max(math.ceil(len(values) * percent / 100), 1) - 1]


def spread(values: Collection[float]) -> tuple[float, float]:
    """Return the sign test's confidence interval of the median: up to seven values, their whole range."""
    ordered, count, cut = sorted(values), len(values), 0
    while 1 - 2 * sum(math.comb(count, below) for below in range(cut + 2)) / 2**count >= CONFIDENCE:
        cut += 1
    return ordered[cut], ordered[-1 - cut]


def number(value: float) -> str:
    """Format a number with three significant digits, without an exponent."""
    return f"{float(f'{value:.3g}'):,.0f}" if abs(value) >= 100 else f"{round(value, 3):.3g}"


def with_spread(values: Collection[float]) -> str:
    low, high = spread(values)
    return f"{number(median(values))} ({number(low)} to {number(high)})"


def goal_cells(goal: Goal) -> tuple[str, str, str]:
    """Return what is measured, what is divided by what, and the aim."""
    ratio = f"{goal.variant} / {goal.reference}" if goal.reference else f"{goal.variant}, in {goal.work.unit}"
    return goal.work.name, ratio, goal.aim


def tables(run: Run) -> str:
    """Render the figures, then the goals."""
    figures = [(f.work.name, f.variant, f"{with_spread(f.rounds)} {f.work.unit}") for f in run.figures]
    goals = [
        (*goal_cells(one.goal), with_spread(one.ratios), str(len(one.ratios)), one.verdict)
        for one in run.outcomes()
    ]
    return "\n\n".join(
        (
            _aligned([("work", "variant", "median (spread)"), *figures]),
            _aligned([("goal", "ratio", "aim", "median (spread)", "rounds", "verdict"), *goals]),
        )
    )


def _aligned(rows: Sequence[Sequence[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)
