"""Let variants take turns, and count their rounds once the servers have stopped getting faster."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import geometric_mean

from benchmarks.figures import Figure, Work, number
from benchmarks.product import Code
from benchmarks.servers import Servers

Measured = Mapping[Work, float]
Round = Mapping[str, Measured]  # by variant
Trial = Callable[[], Measured]  # one turn of one variant; its first work shows whether it still gets faster

COMPILING = 0.1  # of a core. The compilers of a JVM never rest entirely
GAIN = 1.05


@dataclass(frozen=True, slots=True)
class Bench:
    """What a part measures with."""

    servers: Servers
    codes: Sequence[Code]  # the working tree, then the earlier revisions
    log: Callable[[str], None]
    scale: float  # of amounts and durations
    rounds: int | None  # instead of each part's own number
    warm_up_seconds: float  # after these, no further round of warm-up begins

    def events(self, usual: int) -> int:
        return scaled_events(usual, self.scale)

    def alternate(
        self, trials: Mapping[str, Trial], rounds: int, before: Callable[[], object] = lambda: None
    ) -> list[Figure]:
        """Warm up, then run `rounds` rounds; each begins with `before` and then with another variant."""
        found = self.warm_up(trials, before)
        warm, turn = bool(found), len(found)
        found = found[1:][-1:]  # the round that was found warm counts, unless our programs were new in it
        while len(found) < (self.rounds or rounds):
            found.append(self._round(trials, before, turn))
            turn += 1
        return [
            Figure(work, variant, tuple(round(one[variant][work], 4) for one in found), warm)
            for work in dict.fromkeys(work for variant in trials for work in found[0][variant])
            for variant in trials
            if work in found[0][variant]
        ]

    def warm_up(
        self, trials: Mapping[str, Trial], before: Callable[[], object] = lambda: None
    ) -> list[Round]:
        """Run rounds until one shows that the servers are warm. Returns them; none if time ran out first."""
        deadline, found = time.monotonic() + self.warm_up_seconds, list[Round]()
        while (began := time.monotonic()) < deadline:
            compiled = self.servers.compiler_seconds()
            found.append(self._round(trials, before, len(found)))
            compiling = (self.servers.compiler_seconds() - compiled) / (time.monotonic() - began)
            warm = is_warm([_speed(one) for one in found], compiling)
            self.log(f"{'warm' if warm else 'cold'}: the JVMs compiled with {compiling:.0%} of a core")
            if warm:
                return found
        return []

    def _round(self, trials: Mapping[str, Trial], before: Callable[[], object], turn: int) -> Round:
        before()
        found = {variant: trials[variant]() for variant in rotated(list(trials), turn)}
        for work in list(found[next(iter(trials))])[:1]:
            values = (f"{name} {number(found[name][work])}" for name in trials if work in found[name])
            self.log(f"{work.name}, {work.unit}: {', '.join(values)}")
        return found


def scaled_events(usual: int, scale: float) -> int:
    """Scale a number of events, in whole hundreds."""
    return max(round(usual * scale / 100), 1) * 100


def is_warm(speeds: Sequence[float], compiling: float) -> bool:
    """Decide from the speeds of the rounds so far, and the share of a core that compiled in the last one.

    While the compilers are all but idle, a faster round is only noise.
    """
    steady = len(speeds) > 1 and speeds[-1] < GAIN * max(speeds[:-1])
    return compiling < (COMPILING if steady else COMPILING / 2)


def _speed(found: Round) -> float:
    firsts = (next(iter(measured.items())) for measured in found.values())
    return geometric_mean(value if work.more_is_better else 1 / value for work, value in firsts)


def rotated(variants: Sequence[str], by: int) -> list[str]:
    by %= len(variants)
    return [*variants[by:], *variants[:by]]
