"""Render the HTML index page, which links to the status page of each pipeline."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from outbox_connectors.findings import Severity
from outbox_pipeline.errors import OutboxError
from outbox_pipeline.watch.output import overview
from outbox_pipeline.watch.output.overview import PipelineStatus
from outbox_pipeline.watch.output.page import badge, html_document, html_text
from outbox_pipeline.watch.rules import declared


def page(answers: Sequence[PipelineStatus], errors: Mapping[str, OutboxError]) -> str:
    """Render the index page as a complete HTML document."""
    return html_document(overview.summary(answers, len(errors)), fragment(answers, errors))


def fragment(answers: Sequence[PipelineStatus], errors: Mapping[str, OutboxError]) -> str:
    """Render the HTML fragment that the index page refreshes periodically."""
    title = overview.summary(answers, len(errors))
    rows = [_not_watched(error.in_file(file)) for file, error in errors.items()]
    rows += map(_pipeline, overview.worst_first(answers))
    return (
        f'<header data-title="{title}"><h1>{title}</h1>'
        '<nav><a href="status.json">JSON</a><a href="metrics">Metrics</a></nav></header>'
        f'<ul class="card rows changes index">{"".join(rows)}</ul>'
    )


def _not_watched(reason: str) -> str:
    return f"<li>{badge(Severity.CRITICAL)}<b>Not watched</b><p>{html_text(reason)}</p></li>"


def _pipeline(answer: PipelineStatus) -> str:
    name, headline = html_text(answer.pipeline), declared()[answer.content["verdict"]].headline
    cause = "" if answer.severity is Severity.OK else f"<small>{html_text(answer.content['cause'])}</small>"
    link = f'<b><a href="pipelines/{name}/">{name}</a></b>'
    return f"<li>{badge(answer.severity)}{link}<p>{headline}{cause}</p></li>"
