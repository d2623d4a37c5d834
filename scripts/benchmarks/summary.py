"""The tables of figures on the page on performance and in the README. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median

from benchmarks import (
    concurrency,
    connector,
    consumers,
    effect,
    failures,
    growth,
    jobs,
    mixed_types,
    orm,
    peers,
    relay,
    restart,
    steady,
    writer,
)
from benchmarks.figures import OURS, Figure, Work, number

NOT_MEASURED = "not measured"

Figures = Mapping[Work, Mapping[str, Figure]]  # by variant


@dataclass(frozen=True, slots=True)
class SummaryRow:
    """A figure of ours, and the variants that stand beside it."""

    label: str
    work: Work
    references: tuple[str, ...]
    variant: str = OURS


def _distant(row: SummaryRow) -> SummaryRow:
    return replace(row, label=f"{row.label}, database at 1 ms", work=consumers.distant(row.work))


def _to_effect(variant: str, label: str, percentile: str) -> SummaryRow:
    work = effect.work(effect.RATES[0], percentile)
    return SummaryRow(f"commit to effect {variant}, {label}", work, (effect.BARE,), variant)


EFFECT = _to_effect(effect.CDC, "99th percentile", "p99")
CONNECTOR = SummaryRow(
    "commit to Kafka by CDC, 99th percentile", connector.P99, (connector.TUNED, connector.DEFAULTS)
)
BACKLOG = SummaryRow("a backlog by CDC", connector.BACKLOG, (connector.TUNED,))
BATCHES = SummaryRow("a batch handler", consumers.BULK, (consumers.WITH_INBOX,))
KEEPING_UP = SummaryRow(
    "a consumer that keeps up, database at 1 ms: send to effect, median", steady.TIME, (consumers.USUAL,)
)
CONCURRENT = SummaryRow("a handler for each event, `concurrency=16`", peers.PLAIN, (peers.FASTSTREAM,))
ONE_AT_A_TIME = replace(
    CONCURRENT, label="a handler for each event, with the defaults", variant=peers.DEFAULTS
)
LOOPING = replace(
    CONCURRENT, label="a batch handler that loops over 20 events, `concurrency=16`", variant=peers.LOOPING
)
WITH_ALCHEMY = SummaryRow("a handler with SQLAlchemy, `concurrency=16`", peers.ALCHEMY, (peers.FASTSTREAM,))
HANDLERS_AND_JOBS = (
    ONE_AT_A_TIME,
    CONCURRENT,
    WITH_ALCHEMY,
    LOOPING,
    BATCHES,
    SummaryRow("a batch handler for two types", mixed_types.WORK, (consumers.WITH_INBOX,)),
    SummaryRow("a handler with Django", orm.WORKS[orm.DJANGO], (orm.USUAL,)),
    SummaryRow("handlers that wait 50 ms, 50 at once", concurrency.WORK, (concurrency.BY_HAND,)),
    SummaryRow("working off retried dead letters", failures.WORKING_OFF, (failures.PLAIN,)),
    SummaryRow("quick jobs, 50 at once", jobs.QUICK, (jobs.PEER, jobs.DEDUPLICATING)),
)
ROWS = (
    EFFECT,
    _to_effect(effect.RELAY, "99th percentile", "p99"),
    CONNECTOR,
    BACKLOG,
    SummaryRow("a backlog by relay", relay.BACKLOG, (relay.LOOP,)),
    *map(_distant, HANDLERS_AND_JOBS),
    *(replace(row, label=f"{row.label}, database on loopback") for row in (CONCURRENT, BATCHES)),
    KEEPING_UP,
    SummaryRow("the longest wait in a rolling restart", restart.WAIT, (restart.KAFKAS_DEFAULT,)),
    SummaryRow("a transaction with `outbox.add`", writer.TIME[1], (writer.BY_HAND, writer.NO_EVENT)),
)
# Each with a label that needs no context, and a text with a place for its one reference.
README_ROWS = (
    (
        replace(CONNECTOR, references=(connector.TUNED,)),
        "time from commit to Kafka, 99th percentile",
        "{} for Debezium tuned by hand",
    ),
    (BACKLOG, "publishing a backlog to Kafka", "{} for Debezium tuned by hand"),
    *(
        (_distant(row), f"consuming with {row.label}", "{} for FastStream with an inbox")
        for row in (ONE_AT_A_TIME, CONCURRENT, LOOPING)
    ),
)


def full_table(figures: Figures) -> str:
    """Render every row, with `not measured` where no run has a figure."""
    cells = []
    for row in ROWS:
        if _is_measured(row, figures):
            own = figures[row.work][row.variant]
            others = [figures[row.work][name] for name in row.references]
            beside = "<br>".join(f"{other.variant}: {_median(other)}" for other in others)
            ratios = "<br>".join(_ratio(own, other) for other in others)
            cells.append((row.label, f"**{_median(own)}**{'' if own.warm else ' (cold)'}", beside, ratios))
        else:
            cells.append((row.label, NOT_MEASURED, "<br>".join(row.references), ""))
    return table(("work", "ours", "compared with", "ratio"), cells)


def readme_table(figures: Figures) -> str:
    """Render the figures of the README, or nothing unless all of them are measured."""
    cells = []
    for row, label, compared_with in README_ROWS:
        if not _is_measured(row, figures):
            return ""

        by_variant = figures[row.work]
        references = [_median(by_variant[name]) for name in row.references]
        cells.append((label, f"**{_median(by_variant[row.variant])}**", compared_with.format(*references)))
    return table(("what is measured", "outbox-pipeline", "compared with"), cells)


def growth_table(figures: Figures) -> str:
    """Render the costs of each command at both sizes, or nothing if they are not measured."""
    if growth.ROWS not in figures:
        return ""

    def at_both_sizes(work: Work) -> list[str]:
        return [number(median(figures[work][size].rounds)) for size in (growth.SMALL, growth.LARGE)]

    cells = []
    for command in growth.COMMANDS:
        works = (growth.work(command, cost) for cost in growth.UNITS)
        costs = (" → ".join(at_both_sizes(work)) if work in figures else "" for work in works)
        cells.append((f"`{command}`", *costs))

    header = ("command", "pause in delivery, s", "whole time, s", "memory, MB", "blocks read")
    small, large = at_both_sizes(growth.ROWS)
    legend = f"Each cell has the figure for {small} rows, and then that for {large}."
    return f"{legend}\n\n{table(header, cells)}"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Render a table in Markdown."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def _is_measured(row: SummaryRow, figures: Figures) -> bool:
    return {row.variant, *row.references} <= figures.get(row.work, {}).keys()


def _median(figure: Figure) -> str:
    return f"{number(median(figure.rounds))} {figure.work.unit}"


def _ratio(own: Figure, other: Figure) -> str:
    ratio = median(ours / theirs for ours, theirs in zip(own.rounds, other.rounds, strict=True))
    return f"{ratio:.2f}"
