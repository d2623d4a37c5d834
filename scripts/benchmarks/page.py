"""Generate the charts and tables of the page on performance from the runs that are stored beside it."""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median

from benchmarks import audit, connector, durable, effect, relay, shards, writer
from benchmarks.charts import Bar, chart
from benchmarks.figures import LEAST_ROUNDS, OURS, Goal, Run, Work, goal_cells, number, spread, with_spread
from benchmarks.servers import ROOT

PAGE = ROOT / "docs" / "explanation" / "performance.md"
RUNS = PAGE.with_suffix(".json")
ORIGIN = "The runs behind these figures are listed [at the end](#goals)."
SIZED_RATES = (200, 1000, 5000, 20_000, 50_000)
CHARTS = {
    "connector": (connector.P50, connector.P99, connector.BACKLOG),
    "relay": (relay.P50, relay.BACKLOG),
    "writer": (*writer.TIME.values(), writer.WAL[1]),
    "inbox-and-audit": (durable.SPEED, audit.SPEED),
    "effect": tuple(effect.work(rate, what) for rate in effect.RATES for what in ("p50", "p99")),
}
_GENERATED = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.S)

Rounds = Mapping[Work, Mapping[str, Sequence[float]]]  # of all runs, by variant


def regenerate(files: Sequence[Path]) -> None:
    """Replace the stored runs with those in `files`, if there are any, and write page and charts.

    To add a run, name the file of the stored runs too.
    """
    joined = ",\n".join(file.read_text().strip().strip("[]\n") for file in files)
    stored = f"[\n{joined}\n]\n" if files else RUNS.read_text()
    for path, text in {RUNS: stored, **generated(stored)}.items():
        path.write_text(text, "utf-8")


def generated(stored: str) -> dict[Path, str]:
    """Return what the page and the charts must contain. Raises ValueError if a default part is missing."""
    runs = [Run.of(document) for document in json.loads(stored)]
    rounds = _pooled(runs)
    if missing := [work.name for works in CHARTS.values() for work in works if work not in rounds]:
        raise ValueError(f"no run has measured {missing[0]}")
    images = {name: chart(name, dict(_panel(rounds, x) for x in works)) for name, works in CHARTS.items()}
    images["stages"] = chart("stages", dict(_stages(rounds, rate) for rate in effect.RATES), effect.STAGES)
    blocks = {"runs": _runs(runs), "goals": _goals(runs), "sizing": _sizing(rounds)}
    trial = any(len(figure.rounds) < LEAST_ROUNDS for run in runs for figure in run.figures)
    blocks["origin"] = "**These are the figures of a trial run. They mean nothing.**" if trial else ORIGIN
    text = _GENERATED.sub(
        lambda found: f"{found[1]}\n{blocks[found[2]]}\n\n{found[3]}", PAGE.read_text("utf-8")
    )
    return {PAGE: text} | {PAGE.parents[1] / "images" / f"performance-{x}.svg": y for x, y in images.items()}


def _pooled(runs: Iterable[Run]) -> Rounds:
    """Pool the rounds of all runs. Earlier revisions appear only among the goals."""
    pooled = defaultdict[Work, dict[str, list[float]]](dict)
    for figure in (figure for run in runs for figure in run.figures):
        if not re.fullmatch("[0-9a-f]{7,}", figure.variant):
            pooled[figure.work].setdefault(figure.variant, []).extend(figure.rounds)
    return dict(pooled)


def _panel(rounds: Rounds, work: Work) -> tuple[str, list[Bar]]:
    ours = (OURS, effect.CDC, effect.RELAY)
    bars = [
        Bar(name, [median(own)], f"{number(median(own))} {work.unit}", spread(own), name in ours)
        for name, own in rounds[work].items()
    ]
    return f"{work.name} ({'more' if work.more_is_better else 'less'} is better)", bars


def _stages(rounds: Rounds, rate: int) -> tuple[str, list[Bar]]:
    bars = []
    for variant in (effect.CDC, effect.RELAY, effect.BARE):
        means = [median(rounds[effect.work(rate, stage)][variant]) for stage in effect.STAGES]
        bars.append(Bar(variant, means, " + ".join(f"{x:.{int(x < 100)}f}" for x in means) + " ms"))
    return effect.work(rate, "the mean of each stage").name, bars


def _runs(runs: Sequence[Run]) -> str:
    rows = ((str(n), f"`{x.command}`", x.commit, x.day, str(x.cores)) for n, x in enumerate(runs, 1))
    return _table(("run", "command", "commit", "day", "cores"), rows)


def _goals(runs: Sequence[Run]) -> str:
    found = defaultdict[Goal, list[str]](list)
    for n, run in enumerate(runs, 1):
        for one in run.outcomes():
            if one.goal.aim:
                found[one.goal].append(f"run {n}: {with_spread(one.ratios)}, **{one.verdict}**")
    rows = ((*goal_cells(goal), "<br>".join(cells)) for goal, cells in found.items())
    return _table(("work", "ratio", "aim", "median (spread)"), rows)


def _sizing(rounds: Rounds) -> str:
    """Draw a line through the CPU at the two measured rates. Every shard decodes all events."""

    def cores(user: str, rate: float) -> float:
        low, high = (median(rounds[effect.work(one, user)][effect.CDC]) for one in effect.RATES)
        return low + max(high - low, 0) * (rate - effect.RATES[0]) / (effect.RATES[1] - effect.RATES[0])

    wal = median(rounds[writer.WAL[1]][OURS]) - median(rounds[writer.WAL[1]][writer.NO_EVENT])
    most, rows = median(rounds[connector.BACKLOG][OURS]), []
    for rate in SIZED_RATES:
        count = math.ceil(2 * rate / most)
        used = (
            count * cores("publisher", rate / count),
            cores("broker", rate),
            count * cores("its sessions", rate),
        )
        rows.append((f"{rate:,}", str(count), *(f"{x:.2f}" for x in used), f"{rate * wal * 3600 / 1e9:.1f}"))
    header = (
        "events a second",
        "shards",
        "cores: Connect",
        "cores: broker",
        "cores: decoding",
        "WAL, GB an hour",
    )
    lines = [_table(header, rows), "", f"An event adds {number(wal)} bytes of WAL."]
    lines.append(f"One shard delivers a backlog at {number(most)} events a second.")
    if scaled := rounds.get(shards.BACKLOG):
        _, two, four = (median(own) / median(scaled[shards.VARIANTS[1]]) for own in scaled.values())
        lines.append(f"With a worker each, two shards deliver {two:.1f} times as much, four {four:.1f}.")
    return "\n".join(lines)


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))
