"""Pure functions that render the watch's terminal view: verdict, stages, charts and recent changes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import pairwise

from rich.cells import cell_len
from rich.console import Group, RenderableType
from rich.text import Text

from outbox_connectors.findings import Severity
from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.formatting import duration, size
from outbox_pipeline.watch.assessment import Assessment, VerdictChange
from outbox_pipeline.watch.output import layout, stages
from outbox_pipeline.watch.output.charts import Chart, ChartSeries, charts_of
from outbox_pipeline.watch.output.stages import padded, shortened
from outbox_pipeline.watch.rules import declared, figures
from outbox_pipeline.watch.verdict import Verdict

STYLES = {Severity.OK: "green", Severity.WARNING: "yellow", Severity.CRITICAL: "bold red"}
MARKS = {Severity.OK: "✓", Severity.WARNING: "!", Severity.CRITICAL: "✗"}
BLOCKS = "▁▂▃▄▅▆▇█"
NAME_COLUMNS = 22
VALUE_COLUMNS = 17
CURVE_COLUMNS = 72


def sparkline(chart: Chart, series: ChartSeries, width: int) -> str:
    """Draw a series as block characters, scaled to the peak of all series in the chart. Gaps stay blank."""
    top = max(other.peak for other in chart.series) or 1.0
    cells = [" "] * width
    for segment in series.segments:
        columns = [round((width - 1) * (at - chart.start) / (chart.now - chart.start)) for at, _ in segment]
        for (before, last), (_, value) in zip(pairwise([columns[0], *columns]), segment, strict=True):
            # A point fills the columns since the previous point. In a shared column the highest wins.
            for column in range(min(before + 1, last), last + 1):
                cells[column] = max(cells[column], BLOCKS[round((len(BLOCKS) - 1) * value / top)])
    return "".join(cells)


def bar(part: float, width: int) -> str:
    """Draw a fraction between 0 and 1 as a bar."""
    filled = round(max(0.0, min(1.0, part)) * width)
    return "█" * filled + "░" * (width - filled)


def screen(answer: Assessment, changes: Sequence[VerdictChange], width: int) -> RenderableType:
    """Render the full terminal view.

    The layout is designed for 80 columns and remains usable at 40.
    """
    parts: list[RenderableType] = [*_verdict(answer.verdict, width)]
    parts += [Text(), *_stages(answer, width), Text()]
    for chart in charts_of(answer):
        parts += _chart(chart, width)
    parts.append(_measurements(answer))
    if changes:
        parts += [Text(), Text("Changes", "bold")]
        parts += [_change(change) for change in reversed(changes[-6:])]
    return Group(*parts)


def _verdict(verdict: Verdict, width: int) -> Iterator[Text]:
    yield _headline(verdict)
    finding, step = verdict, verdict.next_step
    if step.commands and layout.LABEL_COLUMNS + cell_len(step.command_line) > width:  # Rich would fold it
        finding = replace(finding, next_step=step.without_commands(layout.SEE_STATUS))

    yield Text(excerpt(finding.headline))
    for line in layout.body_lines(finding, width):
        yield Text(line)
    for line in layout.remark_lines(verdict, width):
        yield Text(line, "dim")


def _headline(verdict: Verdict) -> Text:
    sentence = f"{verdict.severity.value}: {declared()[verdict.key].headline}"
    return Text.assemble((sentence, STYLES[verdict.severity]), (f" ({verdict.key})", "dim"))


def _stages(answer: Assessment, width: int) -> Iterator[Text]:
    judged_stages = stages.judged(answer)
    for stage, block in zip(judged_stages, stages.blocks(judged_stages, width - 2), strict=True):
        mark, style = (MARKS[stage.severity], STYLES[stage.severity]) if stage.severity else ("?", "dim")
        text = "\n  ".join(map(excerpt, block))
        yield Text.assemble((mark, style), " ", (text, "" if stage.severity is Severity.OK else style))
    if omitted := stages.omitted(answer.facts):
        yield Text(f"  {omitted}", "dim")


def _chart(chart: Chart, width: int) -> Iterator[RenderableType]:
    """Yield a chart's lines: its title, a sparkline for each series, a bar for its limit, and its note."""
    yield Text.assemble((chart.title, "bold"), (f", last {duration(chart.now - chart.start)}", "dim"))

    name_width, value_width = (min(most, width * 3 // 8) for most in (NAME_COLUMNS, VALUE_COLUMNS))
    curve_width = max(1, min(CURVE_COLUMNS, width - name_width - value_width - 2))
    rows = [
        (excerpt(series.name), series.present, sparkline(chart, series, curve_width))
        for series in chart.series
    ]
    if chart.limit and chart.limit.used is not None:
        rows.append((chart.limit.label, f"{chart.limit.used:.0%} used", bar(chart.limit.used, curve_width)))
    for name, value, blocks in rows:
        label = padded(shortened(f"  {name}", name_width), name_width)
        yield Text.assemble(f"{label} {value:>{value_width}} ", (blocks, "cyan"), no_wrap=True)

    if chart.note:
        severity = chart.forecast.severity if chart.forecast else Severity.OK
        yield Text(f"  {chart.note}", "dim" if severity is Severity.OK else STYLES[severity])


def _measurements(answer: Assessment) -> Text:
    facts = answer.facts
    parts = []
    if facts.wal_rate is not None:
        parts.append(
            f"the server writes {size(facts.wal_rate)}/s of WAL {figures.measured(facts.rate_seconds)}"
        )
    if facts.sample.canary_seconds is not None:
        parts.append(f"the latency from commit to Kafka is {facts.sample.canary_seconds * 1000:.0f} ms")
    return Text(", ".join(parts), "dim")


def _change(change: VerdictChange) -> Text:
    return Text.assemble(
        (f"  {datetime.fromtimestamp(change.at):%H:%M:%S} ", "dim"), _headline(change.verdict)
    )


def log_lines(change: VerdictChange) -> list[str]:
    """Format a verdict change for the log: its time and cause, followed by the details and next step."""
    at = datetime.fromtimestamp(change.at).astimezone().isoformat(timespec="seconds")
    finding = change.verdict
    return [
        f"{at} {finding.severity} {finding.code}: {excerpt(finding.headline)}",
        *layout.body_lines(finding, None),
    ]


def status_line(answer: Assessment) -> str:
    """Format the current status as a log line, including the cause if there is a problem."""
    facts = answer.facts
    at = datetime.fromtimestamp(facts.sample.at).astimezone().isoformat(timespec="seconds")
    parts = [f"{size(facts.unconfirmed)} unconfirmed"] if facts.unconfirmed is not None else []
    if facts.left is not None and facts.left.expected is not None:
        parts.append(f"{figures.TIME_LEFT}: {figures.time_left_text(facts.left)}")
    if facts.sample.canary_seconds is not None:
        parts.append(f"heartbeat latency {facts.sample.canary_seconds * 1000:.0f} ms")

    words = answer.verdict.headline
    if parts:
        numbers = ", ".join(parts)
        words = numbers if answer.verdict.severity is Severity.OK else f"{words} ({numbers})"
    return f"{at} {answer.verdict.severity.value} {answer.verdict.key}: {words}"
