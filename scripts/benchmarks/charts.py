"""Horizontal bar charts as SVG. Like our other images they have their own background, for any theme."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape

WIDTH, LABELS, BARS, ROW = 720, 200, 340, 24
INK, PAPER, GREY = "#1f2933", "#f5f7fa", "#9aa5b1"
COLOURS = ("#1f6fc5", "#e08a1e", "#2f9e6b")


@dataclass(frozen=True, slots=True)
class Bar:
    """A bar of one or more stacked lengths."""

    label: str
    lengths: Sequence[float]
    text: str
    whisker: tuple[float, float] | None = None
    ours: bool = True


def chart(title: str, panels: Mapping[str, Sequence[Bar]], legend: Sequence[str] = ()) -> str:
    """Draw panels below each other. Each has a linear scale of its own, which begins at zero."""
    shapes, y = [], 16
    for number, name in enumerate(legend):
        x = LABELS + 160 * number
        shapes += [_box(x, y, 14, COLOURS[number]), f'<text x="{x + 20}" y="{y + 13}">{escape(name)}</text>']
    y += ROW if legend else 0
    for heading, bars in panels.items():
        shapes.append(f'<text x="16" y="{y + 13}" font-size="14" font-weight="bold">{escape(heading)}</text>')
        longest = max(max(sum(bar.lengths), *(bar.whisker or (0,))) for bar in bars)
        for bar in bars:
            y += ROW
            shapes += _bar(bar, y, BARS / (longest or 1))
        y += ROW + 10
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y}" viewBox="0 0 {WIDTH} {y}"'
        f' role="img" font-family="sans-serif" font-size="13" fill="{INK}">'
    )
    paper = f'<rect width="{WIDTH}" height="{y}" rx="8" fill="{PAPER}"/>'
    return "\n  ".join((head, f"<title>{escape(title)}</title>", paper, *shapes)) + "\n</svg>\n"


def _bar(bar: Bar, y: int, scale: float) -> list[str]:
    shapes = [f'<text x="{LABELS - 8}" y="{y + 13}" text-anchor="end">{escape(bar.label)}</text>']
    x = float(LABELS)
    for length, colour in zip(bar.lengths, COLOURS if bar.ours else (GREY,), strict=False):
        shapes.append(_box(x, y, max(length * scale, 1), colour))
        x += max(length * scale, 1)
    if bar.whisker:
        low, high = (LABELS + end * scale for end in bar.whisker)
        shapes.append(f'<path d="M{low:.1f} {y + 4}v8m0 -4H{high:.1f}m0 -4v8" fill="none" stroke="{INK}"/>')
        x = max(x, high)
    return [*shapes, f'<text x="{x + 8:.1f}" y="{y + 13}">{escape(bar.text)}</text>']


def _box(x: float, y: int, width: float, colour: str) -> str:
    return f'<rect x="{x:.1f}" y="{y}" width="{width:.1f}" height="16" fill="{colour}"/>'
