"""Pure functions that render the HTML status page: verdict, history charts and pipeline stages.

The page loads no external resources. With JavaScript it updates in place. Without JavaScript the browser
reloads it periodically. Links are relative, so the page can be served under any path prefix.
"""

from __future__ import annotations

import html
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from importlib import resources

from outbox_connectors.findings import Severity
from outbox_connectors.shared.text.escaping import escaped
from outbox_connectors.shared.text.formatting import duration
from outbox_pipeline.watch.assessment import Assessment, VerdictChange, remarks
from outbox_pipeline.watch.output import chart_svg, runbook, stages
from outbox_pipeline.watch.output.charts import Chart, charts_of
from outbox_pipeline.watch.output.snapshot import Snapshot
from outbox_pipeline.watch.output.stages import Stage
from outbox_pipeline.watch.past.trend import HOURS, MINUTES
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.rules.figures import TIME_LEFT
from outbox_pipeline.watch.verdict import Verdict

REFRESH_SECONDS = 3
CHANGES_SHOWN = 10

_STYLE = resources.files(__package__).joinpath("page.css").read_text("utf-8")
_SCRIPT = resources.files(__package__).joinpath("page.js").read_text("utf-8")

# SVG paths for each icon's outline and inner symbol. The shapes distinguish severities without colour.
_CIRCLE = "M10 1a9 9 0 1 0 0 18a9 9 0 1 0 0-18Z"
_ICONS = {
    Severity.OK: (_CIRCLE, "M6 10.3l2.8 2.8l5.2-5.6"),
    Severity.WARNING: ("M10 1.5L19.3 18H.7Z", "M10 7.5v4m0 3.3v0"),
    Severity.CRITICAL: ("M6.3 1h7.4L19 6.3v7.4L13.7 19H6.3L1 13.7V6.3Z", "M6.8 6.8l6.4 6.4m0-6.4l-6.4 6.4"),
    None: (_CIRCLE, "M6.5 10h7"),
}


def _hash_source(text: str) -> str:
    return f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"


# For the Content-Security-Policy: a browser applies this style and runs this script, and no others.
ALLOWS = (
    f"style-src {_hash_source(_STYLE)}",
    f"script-src {_hash_source(_SCRIPT)}",
    "connect-src 'self'",
    "img-src data:",
)


@dataclass(frozen=True, slots=True)
class PageOptions:
    """What a page shows besides the pipeline's state."""

    recent: bool = False  # charts of minutes instead of hours
    folder: str = ""  # in which the suggested commands work
    has_overview: bool = False


def page(shown: Snapshot, options: PageOptions) -> str:
    """Render the status page as a complete HTML document."""
    source = "recent-fragment" if options.recent else "fragment"
    return html_document(_title(shown), fragment(shown, options), source=source)


def html_document(title: str, body: str, *, source: str = "fragment") -> str:
    """Wrap `body` in an HTML document. The page periodically reloads its body from the URL `source`."""
    return (
        '<!doctype html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width,initial-scale=1">'
        f"<title>{html_text(title)}</title><style>{_STYLE}</style>"
        f'<noscript><meta http-equiv="refresh" content="{REFRESH_SECONDS}"></noscript>'
        '<link rel="icon" href="data:,"></head><body>'
        '<p id="notice"><span id="reason" role="alert"></span> <span id="age"></span></p>'
        f'<main data-source="{source}" data-seconds="{REFRESH_SECONDS}">{body}</main>'
        f'<p id="announcement" role="status"></p><script>{_SCRIPT}</script></body></html>'
    )


def fragment(shown: Snapshot, options: PageOptions) -> str:
    """Render the HTML fragment that the status page refreshes periodically."""
    answer, name = shown.answer, html_text(shown.pipeline)
    back = '<a href="../../">All pipelines</a> ' if options.has_overview else ""
    heading = f"<p>{back}Outbox pipeline <b>{name}</b></p>"
    sampled_at = answer.facts.sample.at if answer else None
    top = header(_title(shown), heading, shown.pipeline, shown.age_seconds, sampled_at)
    if answer is None:
        return top + _unknown(shown.why_unknown)

    charts = "".join(map(_chart, charts_of(answer, MINUTES if options.recent else HOURS)))
    content = (
        f"{_verdict(answer, options.folder)}{_remarks(answer.verdict)}"
        f'<div class="columns"><section><div class="heading"><h2>History</h2>{_periods(options.recent)}'
        f'</div><div class="charts">{charts}</div></section>{_stages(answer)}{_changes(shown.changes)}</div>'
    )
    if shown.is_outdated:
        notice = _unknown(shown.why_unknown, "The present state is unknown. This was the last one:")
        return f'{top}{notice}<div class="outdated">{content}</div>'
    return top + content


def header(title: str, heading: str, subject: str, age_seconds: float, at: float | None) -> str:
    """Render a fragment's header. `heading` is HTML, and the script needs the other values."""
    sampled = "" if at is None else _time(at, "%Y-%m-%d %H:%M:%S UTC")
    return (
        f'<header data-title="{html_text(title)}" data-subject="{html_text(subject)}" '
        f'data-age="{age_seconds:.0f}">'
        f'{heading}<nav>{sampled}<a href="status.json">JSON</a><a href="metrics">Metrics</a></nav></header>'
    )


def badge(severity: Severity | None, label: str = "") -> str:
    """Render a severity as an HTML badge with an icon and a label."""
    return f'<span class="badge {_tone(severity)}">{_icon(severity)}{label or _tone(severity)}</span>'


def html_text(text: str) -> str:
    """Escape text for use in HTML content or a quoted attribute value."""
    return html.escape(escaped(text))


def _title(shown: Snapshot) -> str:
    if shown.current is None:
        return f"{shown.pipeline} ({'outdated' if shown.is_outdated else 'unknown'}): {shown.why_unknown}"
    verdict = shown.current.verdict
    return f"{shown.pipeline} ({verdict.severity.value}): {declared()[verdict.key].headline}"


def _unknown(headline: str, text: str = "") -> str:
    return f'<section class="card verdict unknown"><h1>{headline}</h1>{text and f"<p>{text}</p>"}</section>'


def _verdict(answer: Assessment, folder: str) -> str:
    verdict = answer.verdict
    return (
        f'<section class="card verdict {verdict.severity.value}">'
        f'<div class="heading"><h1>{declared()[verdict.key].headline}</h1>'
        f'<p class="labels"><code>{verdict.key}</code>{badge(verdict.severity)}</p></div>'
        f'<p class="cause">{html_text(verdict.headline)}</p>'
        f"{_details(verdict)}{_next_steps(verdict, folder)}</section>"
    )


def _details(verdict: Verdict) -> str:
    rows = ""
    for label, text in verdict.labelled():
        if label:
            rows += f"<dt>{html_text(label)}</dt>"
        is_deadline = label == TIME_LEFT and verdict.severity is not Severity.OK
        emphasis = ' class="deadline"' if is_deadline else ""
        rows += f"<dd{emphasis}>{html_text(text)}</dd>"
    return f'<dl class="details">{rows}</dl>' if rows else ""


def _next_steps(verdict: Verdict, folder: str) -> str:
    command = "" if verdict.severity is Severity.OK else str(runbook.command(verdict.key))
    advice = verdict.next_step.advice
    rows = f"<p><b>Next step</b><span>{html_text(str(advice))}</span></p>" if advice else ""
    run = verdict.next_step.command_line
    steps = (("Run", run), ("In folder", run and folder), ("Runbook", command))
    rows += "".join(f"<p><b>{title}</b><code>{html_text(step)}</code></p>" for title, step in steps if step)
    return f'<div class="card steps">{rows}</div>' if rows else ""


def _remarks(verdict: Verdict) -> str:
    beside = remarks(verdict)
    rows = [_remark(verdict.severity, "Same cause", beside.same_cause)] if beside.same_cause else []
    rows += [
        _remark(found.severity, declared()[found.code].headline, found.headline) for found in beside.findings
    ]
    rows += [
        _remark(None, f"Not seen: {unreachable.source}", unreachable.reason)
        for unreachable in beside.unreachable
    ]
    rows += [_remark(None, "Note", note) for note in verdict.caveats]
    return f'<ul class="card rows" aria-label="Other findings">{"".join(rows)}</ul>' if rows else ""


def _remark(severity: Severity | None, title: str, text: str) -> str:
    return f"<li>{_icon(severity)}<p><b>{html_text(title)}</b><small>{html_text(text)}</small></p></li>"


def _periods(recent: bool) -> str:
    links = (
        f'<a href="{target}" aria-current="{str(current).lower()}">{duration(period.seconds)}</a>'
        for target, period, current in (("recent", MINUTES, recent), ("./", HOURS, not recent))
    )
    return f'<nav class="periods" aria-label="Period">{"".join(links)}</nav>'


def _chart(chart: Chart) -> str:
    legend = "".join(
        f"<li>{chart_svg.legend_line(index)}<span>{html_text(series.name)}</span><b>{series.present}</b></li>"
        for index, series in enumerate(chart.series)
    )
    note = f"<small>{chart.note}</small>" if chart.note else ""
    classes = "card wide" if chart.in_bytes else "card"
    return (
        f'<figure class="{classes}"><figcaption><h3>{chart.title}</h3>{note}'
        f'</figcaption>{chart_svg.drawn(chart)}<ul class="legend">{legend}</ul></figure>'
    )


def _stages(answer: Assessment) -> str:
    items = []
    for stage in stages.judged(answer):
        if stage.depth < stages.READER_DEPTH:
            items.append((stage, list[Stage]()))
        else:
            items[-1][1].append(stage)

    cards = "".join(_stage(stage, readers) for stage, readers in items)
    omitted = stages.omitted(answer.facts)
    note = f"<small>{omitted}</small>" if omitted else ""
    return (
        '<section><div class="heading"><h2>Path of an event</h2></div>'
        f'<ol class="stages">{cards}</ol>{note}</section>'
    )


def _stage(stage: Stage, readers: Sequence[Stage] = ()) -> str:
    numbers = html_text(stage.numbers).replace(", ", ",</span> <span>")  # lines break after commas
    below = f'<ul aria-label="Read by">{"".join(map(_stage, readers))}</ul>' if readers else ""
    part_of_tree = "branch" if stage.depth >= stages.TOPIC_DEPTH else "trunk"
    return (
        f'<li class="{part_of_tree}">'
        f'<div class="card stage {_tone(stage.severity)}">{_icon(stage.severity)}<div>'
        f"<p><span>{stage.kind} <b>{html_text(stage.name)}</b></span> <em>{html_text(stage.state)}</em></p>"
        f"<small><span>{numbers}</span></small></div></div>{below}</li>"
    )


def _changes(changes: Sequence[VerdictChange]) -> str:
    rows = "".join(
        f"<li>{_icon(change.verdict.severity)}<p>{declared()[change.verdict.key].headline}</p>"
        f"{_time(change.at, '%b %d %H:%M:%S')}</li>"
        for change in reversed(changes[-CHANGES_SHOWN:])
    )
    heading = '<div class="heading"><h2>Changes</h2></div>'
    return f'<section class="changes">{heading}<ol class="card rows">{rows}</ol></section>' if rows else ""


def _icon(severity: Severity | None) -> str:
    outline, sign = _ICONS[severity]
    return (
        f'<svg class="icon {_tone(severity)}" viewBox="0 0 20 20" role="img" '
        f'aria-label="{severity or "unrated"}"><path d="{outline}"/><path d="{sign}"/></svg>'
    )


def _tone(severity: Severity | None) -> str:
    return severity.value if severity else "unknown"


def _time(at: float, form: str) -> str:
    moment = datetime.fromtimestamp(at, UTC)
    return f'<time datetime="{moment.isoformat(timespec="seconds")}">{moment:{form}}</time>'
