"""Generate the charts and tables of the page on performance from the runs that are stored beside it.

What no stored run has measured is left out, or named as not measured.
"""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median

from benchmarks import connector, effect, growth, orm_writes, relay, shards, summary, writer
from benchmarks.charts import Bar, chart
from benchmarks.figures import OURS, Figure, Goal, Run, Work, goal_cells, number, spread, with_spread
from benchmarks.rounds import scaled_events
from benchmarks.servers import ROOT
from benchmarks.summary import Figures, table

PAGE = ROOT / "docs" / "explanation" / "performance.md"
RUNS = PAGE.with_suffix(".json")
README = ROOT / "README.md"
IMAGES = ROOT / "docs" / "images"
SIZED_RATES = (200, 1000, 5000, 20_000, 50_000)
SECONDS_A_DAY = 86_400
# name: (what it shows, its panels)
CHARTS = {
    "effect": (
        "Median and 99th percentile from commit to effect, at 200 and 5,000 events a second",
        tuple(effect.work(rate, what) for rate in effect.RATES for what in ("p50", "p99")),
    ),
    "connector": (
        "Latency and backlog of our connector, of one tuned by hand, and of Debezium's defaults",
        (connector.P50, connector.P99, connector.BACKLOG),
    ),
    "relay": ("Latency and backlog of the relay and of its bare counterparts", (relay.P50, relay.BACKLOG)),
    "writer": (
        "Time and WAL of a transaction with outbox.add, compared with an ORM's model and an INSERT by hand",
        (*orm_writes.WORKS.values(), *writer.TIME.values(), writer.WAL[1]),
    ),
}
STAGES_SHOW = "The mean time from commit to broker, from broker to handler, and from handler to commit"
NO_RUN = "Not measured yet on this version's code."
_GENERATED = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.S)
_REVISION = re.compile("[0-9a-f]{7,}")


def regenerate(files: Sequence[Path]) -> None:
    """Replace the stored runs with those in `files`, if there are any, and write page, charts and README.

    To add a run, name the file of the stored runs too.
    """
    runs = (file.read_text().strip().strip("[]\n") for file in files)
    joined = ",\n".join(filter(None, runs))
    stored = f"[\n{joined}\n]\n" if files else RUNS.read_text()
    texts = {RUNS: stored, **generated(stored)}
    for path in IMAGES.glob("performance-*.svg"):
        path.unlink()
    for path, text in texts.items():
        path.write_text(text, "utf-8")


def update(run: Run) -> None:
    """Store a run beside the figures that it has not measured, and write page, charts and README."""
    RUNS.write_text(with_run(RUNS.read_text(), run))
    regenerate([])


def with_run(stored: str, run: Run) -> str:
    """Put the figures and goals of a run in the place of the stored ones for the same works."""
    works = {figure.work for figure in run.figures}
    earlier = [
        replace(
            one,
            figures=tuple(figure for figure in one.figures if figure.work not in works),
            goals=tuple(goal for goal in one.goals if goal.work not in works),
        )
        for one in map(Run.of, json.loads(stored))
    ]
    runs = ",\n".join(json.dumps(asdict(one)) for one in (*earlier, run) if one.figures)
    return f"[\n{runs}\n]\n"


def generated(stored: str) -> dict[Path, str]:
    """Return what the page, its charts and the README must contain. Raises ValueError for a trial run."""
    runs = [Run.of(document) for document in json.loads(stored)]
    if any(run.is_trial for run in runs):
        raise ValueError("a run with so few rounds means nothing, and does not belong on the page")
    figures = _pooled(runs)
    blocks = {
        "summary": summary.full_table(figures),
        "origin": "\n".join(map(_origin, runs)) or NO_RUN,
        "goals": _goals(runs) if runs else NO_RUN,
        "growth": summary.growth_table(figures) or NO_RUN,
        "sizing": _sizing(figures),
        "disk": _disk(figures),
        "readme": _for_readme(runs, figures),
    }
    texts = {}
    for name, (description, image) in _charts(figures).items():
        blocks[name] = f"![{description}](../images/performance-{name}.svg)"
        texts[IMAGES / f"performance-{name}.svg"] = image

    def filled(marks: re.Match[str]) -> str:
        block = blocks.get(marks[2])
        return f"{marks[1]}\n{block}\n\n{marks[3]}" if block else marks[1] + marks[3]

    return texts | {path: _GENERATED.sub(filled, path.read_text("utf-8")) for path in (PAGE, README)}


def _pooled(runs: Iterable[Run]) -> Figures:
    """Pool the rounds of all runs, without those of earlier revisions."""
    pooled = defaultdict[Work, dict[str, Figure]](dict)
    for figure in (figure for run in runs for figure in run.figures):
        if _REVISION.fullmatch(figure.variant):
            continue
        earlier = pooled[figure.work].get(figure.variant, replace(figure, rounds=()))
        rounds, warm = earlier.rounds + figure.rounds, earlier.warm and figure.warm
        pooled[figure.work][figure.variant] = replace(figure, rounds=rounds, warm=warm)
    return dict(pooled)


def _origin(run: Run) -> str:
    size = "the full size" if run.scale == 1 else f"{run.scale:g} times the full size"
    text = f"- Measured on {run.day} on {run.cores} cores by `{run.command}`, at {size}."
    if any(figure.work == connector.BACKLOG for figure in run.figures):
        timed = round(effect.RATES[0] * effect.SECONDS[0] * run.scale)
        text += (
            f" In each round, {timed:,} events are timed from commit to effect, and the connector's backlog "
            f"has {scaled_events(connector.EVENTS, run.scale):,}."
        )
    return text


def _for_readme(runs: Sequence[Run], figures: Figures) -> str:
    link = f"[Performance]({PAGE.relative_to(ROOT)})"
    main = summary.readme_table(figures)
    if not main:
        return f"{link} says how `make bench` measures latency and throughput, beside the peers."
    machine = f"All on one machine with {runs[0].cores} cores, and the consumers' database 1 ms away"
    return f"{main}\n\n{machine}; {link} has the method, the limits and all other figures."


def _charts(figures: Figures) -> dict[str, tuple[str, str]]:
    """Return description and SVG of each chart whose figures are measured."""
    charts = {
        name: (description, chart(name, dict(_panel(figures, work) for work in works)))
        for name, (description, works) in CHARTS.items()
        if all(work in figures for work in works)
    }
    if "effect" in charts:
        panels = dict(_stages(figures, rate) for rate in effect.RATES)
        charts["stages"] = STAGES_SHOW, chart("stages", panels, effect.STAGES)
    return charts


def _panel(figures: Figures, work: Work) -> tuple[str, list[Bar]]:
    bars = []
    for name, figure in figures[work].items():
        middle, is_ours = median(figure.rounds), name in (OURS, effect.CDC, effect.RELAY)
        bars.append(Bar(name, [middle], f"{number(middle)} {work.unit}", spread(figure.rounds), is_ours))
    return f"{work.name} ({'more' if work.more_is_better else 'less'} is better)", bars


def _stages(figures: Figures, rate: int) -> tuple[str, list[Bar]]:
    bars = []
    for variant in (effect.CDC, effect.RELAY, effect.BARE):
        means = [median(figures[effect.work(rate, stage)][variant].rounds) for stage in effect.STAGES]
        bars.append(Bar(variant, means, " + ".join(f"{x:.{int(x < 100)}f}" for x in means) + " ms"))
    return effect.work(rate, "the mean of each stage").name, bars


def _goals(runs: Sequence[Run]) -> str:
    verdicts = defaultdict[Goal, list[str]](list)
    for outcome in (outcome for run in runs for outcome in run.outcomes()):
        if outcome.goal.aim and not _REVISION.fullmatch(outcome.goal.reference or ""):
            verdicts[outcome.goal].append(f"{with_spread(outcome.ratios)}, **{outcome.verdict}**")
    rows = ((*goal_cells(goal), "<br>".join(cells)) for goal, cells in verdicts.items())
    return table(("work", "ratio", "aim", "median (spread)"), rows)


def _sizing(figures: Figures) -> str:
    """Draw a line through the CPU at the two measured rates. Every shard decodes all events."""
    if not {effect.work(effect.RATES[0], "broker"), writer.WAL[1], connector.BACKLOG} <= figures.keys():
        return NO_RUN

    def middle(work: Work, variant: str) -> float:
        return median(figures[work][variant].rounds)

    def cores(user: str, rate: float) -> float:
        low, high = (middle(effect.work(measured, user), effect.CDC) for measured in effect.RATES)
        return low + max(high - low, 0) * (rate - effect.RATES[0]) / (effect.RATES[1] - effect.RATES[0])

    wal = middle(writer.WAL[1], OURS) - middle(writer.WAL[1], writer.NO_EVENT)
    most, rows = middle(connector.BACKLOG, OURS), []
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
    lines = [table(header, rows), "", f"An event adds {number(wal)} bytes of WAL."]
    lines.append(f"One shard delivers a backlog at {number(most)} events a second.")
    if shards.BACKLOG in figures:
        one, two, four = (middle(shards.BACKLOG, variant) for variant in figures[shards.BACKLOG])
        lines.append(
            f"With a Connect worker of 0.3 cores each, two shards deliver {two / one:.1f} times as much "
            f"as one, and four {four / one:.1f}."
        )
    return "\n".join(lines)


def _disk(figures: Figures) -> str:
    """Multiply the bytes of a row, as measured at the large size, by the rows that are kept by default."""
    if growth.OUTBOX_BYTES not in figures:
        return NO_RUN

    row_bytes, id_bytes = (
        median(figures[work][growth.LARGE].rounds) for work in (growth.OUTBOX_BYTES, growth.INBOX_BYTES)
    )
    kept_bytes = row_bytes * growth.OUTBOX_DAYS, id_bytes * growth.INBOX_DAYS
    rows = (
        (f"{rate:,}", *(number(rate * SECONDS_A_DAY * kept / 1e9) for kept in kept_bytes))
        for rate in SIZED_RATES
    )
    header = (
        "events a second",
        f"outbox, GB for {growth.OUTBOX_DAYS} days",
        f"inbox of one consumer, GB for {growth.INBOX_DAYS} days",
    )
    return (
        f"{table(header, rows)}\n\nWith their indexes, a row of the outbox takes {number(row_bytes)} bytes, "
        f"and an id in the inbox {number(id_bytes)}."
    )
