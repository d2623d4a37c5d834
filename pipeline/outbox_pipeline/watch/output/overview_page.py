"""Pure functions that render the HTML page with a row for each pipeline."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from outbox_connectors.errors import OutboxError
from outbox_connectors.findings import Severity
from outbox_connectors.shared.text.formatting import duration
from outbox_pipeline.watch.output import overview
from outbox_pipeline.watch.output.page import badge, header, html_document, html_text
from outbox_pipeline.watch.output.snapshot import Snapshot
from outbox_pipeline.watch.rules import declared


def worst_first(pipelines: Iterable[Snapshot]) -> list[Snapshot]:
    """Sort as `overview.worst_first` does, after the pipelines whose state is unknown."""
    return sorted(
        pipelines,
        key=lambda one: overview.urgency(one.current) if one.current else (-math.inf, 0, one.pipeline),
    )


def page(pipelines: Sequence[Snapshot], errors: Mapping[str, OutboxError]) -> str:
    """Render the overview as a complete HTML document. `errors` has the files that are not watched."""
    return html_document(_title(pipelines, errors), fragment(pipelines, errors))


def fragment(pipelines: Sequence[Snapshot], errors: Mapping[str, OutboxError]) -> str:
    """Render the HTML fragment that the overview refreshes periodically."""
    title = _title(pipelines, errors)
    rows = [_not_watched(error.in_file(file)) for file, error in errors.items()]
    rows += map(_pipeline, pipelines)

    age_seconds = max((one.age_seconds for one in pipelines), default=0.0)
    times = [one.current.facts.sample.at for one in pipelines if one.current]
    top = header(title, f"<h1>{title}</h1>", "Pipelines", age_seconds, min(times, default=None))
    return f'{top}<ul class="card rows changes index">{"".join(rows)}</ul>'


def _title(pipelines: Sequence[Snapshot], errors: Mapping[str, OutboxError]) -> str:
    return overview.counted(Counter({"not watched": len(errors)}) + Counter(map(_state, pipelines)))


def _state(shown: Snapshot) -> str:
    if shown.current:
        return shown.current.verdict.severity.value
    return "outdated" if shown.is_outdated else "unknown"


def _not_watched(reason: str) -> str:
    return f"<li>{badge(Severity.CRITICAL)}<b>Not watched</b><p>{html_text(reason)}</p></li>"


def _pipeline(shown: Snapshot) -> str:
    name = html_text(shown.pipeline)
    link = f'<b><a href="pipelines/{name}/">{name}</a></b>'
    if shown.current is None:
        return f"<li>{badge(None, _state(shown))}{link}<p>{shown.why_unknown}</p></li>"

    verdict, seconds_left = shown.current.verdict, overview.seconds_left(shown.current)
    cause = "" if verdict.severity is Severity.OK else f"<small>{html_text(verdict.headline)}</small>"
    left = "" if seconds_left == math.inf else f"<em>{duration(seconds_left)} left</em>"
    return f"<li>{badge(verdict.severity)}{link}<p>{declared()[verdict.key].headline}{cause}</p>{left}</li>"
