"""Pure functions that render a chart as SVG.

Every position is a percentage: the lines stretch with the page, while the labels keep their size.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

from outbox_connectors.shared.text.formatting import duration, size
from outbox_pipeline.watch.output.charts import Chart, ChartForecast, Segment

# Minimum and maximum width of the forecast area. Within these bounds it uses the time scale of the history.
FORECAST_PERCENT = (35.0, 45.0)
TICK_MINUTES = (1, 2, 5, 10, 15, 30, 60)
TICK_PERCENT = 9.0  # minimum distance between time labels; a narrow chart shows every other label
HEADROOM = 1.15


@dataclass(frozen=True, slots=True)
class _Plot:
    chart: Chart
    now_x: float
    top: float

    def x(self, at: float) -> float:
        return round(self.now_x * (at - self.chart.start) / (self.chart.now - self.chart.start), 2)

    def y(self, value: float) -> float:
        return round(100 * (1 - value / self.top), 2)


def drawn(chart: Chart) -> str:
    """Render a chart as an SVG element with its axes, lines, limit and forecast.

    The markup contains no user-supplied names, so nothing needs escaping.
    """
    plot = _Plot(chart, 100 - _forecast_percent(chart), HEADROOM * max(chart.peak, 2))
    shapes = [*_forecast(plot, chart.forecast)] if chart.forecast else []
    for index, series in enumerate(chart.series):
        shapes += [_line(plot, segment, index) for segment in series.segments]
    return (
        f'<svg class="plot" role="img" aria-label="{chart.title}, last {duration(chart.now - chart.start)}">'
        f"{''.join(_value_axis(plot))}{''.join(_time_axis(plot))}"
        f'<svg viewBox="0 0 100 100" preserveAspectRatio="none">{"".join(shapes)}</svg>{_limit(plot)}</svg>'
    )


def legend_line(index: int) -> str:
    """Return the SVG legend swatch for series `index`, in that series' colour and dash pattern."""
    return f'<svg class="swatch series{index}" aria-hidden="true"><path class="line" d="M1 5H23"/></svg>'


def _forecast_percent(chart: Chart) -> float:
    if chart.forecast is None:
        return 0.0
    least, most = FORECAST_PERCENT
    ahead = chart.forecast.expected if chart.forecast.piling_up else 0.0
    return round(min(most, max(least, 100 * ahead / (ahead + chart.now - chart.start))))


def _line(plot: _Plot, segment: Segment, index: int) -> str:
    path = "M" + "L".join(f"{plot.x(at)} {plot.y(value)}" for at, value in segment)
    area = "" if index else f'<path class="area" d="{path}V100H{plot.x(segment[0][0])}Z"/>'
    return f'<g class="series{index}">{area}<path class="line" d="{path}h0"/></g>'  # h0 draws lone points


def _forecast(plot: _Plot, forecast: ChartForecast) -> Iterator[str]:
    share = min(1.0, forecast.earliest / forecast.expected) if forecast.expected else 0.0
    earliest_x = round(plot.now_x + (100 - plot.now_x) * share, 2)
    yield f'<path class="future" d="M{plot.now_x} 0H100V100H{plot.now_x}Z"/>'
    limit, kept = plot.chart.limit, forecast.grows_from
    if limit is None or kept is None or kept >= limit.bytes:
        outline = f"M{earliest_x} 0H100V100H{earliest_x}Z"
    else:
        outline = f"M{earliest_x} {plot.y(limit.bytes)}L{plot.now_x} {plot.y(kept)}L100 {plot.y(limit.bytes)}"
    yield f'<path class="forecast {forecast.severity.value}" d="{outline}"/>'


def _limit(plot: _Plot) -> str:
    limit = plot.chart.limit
    if limit is None:
        return ""
    y = plot.y(limit.bytes)
    return f'<g class="limit">{_horizontal(y)}<text x="4" y="{y}%" dy="-6">{limit.label}</text></g>'


def _horizontal(y: float) -> str:
    return f'<line x2="100%" y1="{y}%" y2="{y}%"/>'


def _value_axis(plot: _Plot) -> Iterator[str]:
    step = _round_step(plot.top / 4, in_bytes=plot.chart.in_bytes)
    for value in range(0, math.ceil(plot.top), step):
        y, label = plot.y(value), size(value) if plot.chart.in_bytes else _abbreviated(value)
        yield f'{_horizontal(y)}<text x="-8" y="{y}%" dy="4" text-anchor="end">{label}</text>'


def _round_step(least: float, *, in_bytes: bool) -> int:
    """Round up to a power of two for bytes, otherwise to 1, 2 or 5 times a power of ten."""
    if in_bytes:
        return 1 << (math.ceil(least) - 1).bit_length()
    power: int = 10 ** math.floor(math.log10(max(least, 1)))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= least)


def _abbreviated(value: int) -> str:
    units = ((10**9, "G"), (10**6, "M"), (10**3, "k"))
    return next((f"{value / unit:g}{letter}" for unit, letter in units if value >= unit), str(value))


def _time_axis(plot: _Plot) -> Iterator[str]:
    chart = plot.chart
    step = 60 * next(n for n in TICK_MINUTES if plot.x(chart.start + 60 * n) >= TICK_PERCENT)
    for at in range(math.ceil(chart.start / step) * step, int(chart.now), step):
        before_now = plot.now_x - plot.x(at)
        label = _time_label(plot.x(at), f"{datetime.fromtimestamp(at, UTC):%H:%M}", "middle")
        if at % (2 * step) == 0 and before_now >= 2 * TICK_PERCENT:
            yield label
        elif before_now >= TICK_PERCENT:
            yield f'<g class="minor">{label}</g>'
    yield _time_label(plot.now_x, "now", "end")
    if chart.forecast:
        yield _time_label(100, f"+{duration(chart.forecast.expected)}", "end")
        label = "forecast" if chart.forecast.piling_up else "if stopped"
        yield f'<text x="100%" y="100%" dx="-6" dy="-8" text-anchor="end">{label}</text>'


def _time_label(x: float, label: str, anchor: str) -> str:
    return (
        f'<line x1="{x}%" x2="{x}%" y1="100%" y2="103%"/>'
        f'<text x="{x}%" y="100%" dy="20" text-anchor="{anchor}">{label}</text>'
    )
