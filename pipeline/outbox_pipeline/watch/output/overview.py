"""Pure functions that summarize several pipelines as table rows, one line of text or JSON."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from outbox_connectors.errors import OutboxError, error_documents
from outbox_connectors.findings import Severity
from outbox_connectors.shared.text.formatting import count, duration, size
from outbox_pipeline.watch.assessment import Assessment
from outbox_pipeline.watch.output import document

HEADER = ("PIPELINE", "SEVERITY", "VERDICT", "WAL KEPT", "TIME LEFT", "CAUSE")


def row(answer: Assessment) -> tuple[str, ...]:
    """Return a pipeline's table row, with one value for each column in HEADER."""
    verdict, retained, left = answer.verdict, answer.facts.retained, seconds_left(answer)
    return (
        answer.facts.names.pipeline,
        verdict.severity.value,
        verdict.key,
        "-" if retained is None else size(retained),
        "-" if left == math.inf else duration(left),
        "" if verdict.severity is Severity.OK else verdict.headline,
    )


def seconds_left(answer: Assessment) -> float:
    """Return the worst-case seconds until the slot is lost or the disk is full.

    The result is infinity if there is no usable forecast, for example because WAL is not piling up.
    """
    left = answer.facts.left
    if left is None or left.earliest is None or left.is_premature:
        return math.inf
    return left.earliest


def worst_first(answers: Iterable[Assessment]) -> list[Assessment]:
    """Sort pipelines by descending severity, then by the time until events may be lost, then by name."""
    return sorted(answers, key=urgency)


def urgency(answer: Assessment) -> tuple[float, float, str]:
    """Return the sort key of `worst_first`."""
    return -answer.verdict.severity.rank, seconds_left(answer), answer.facts.names.pipeline


def summary(answers: Sequence[Assessment], unknown: int) -> str:
    """Count the pipelines by severity, as in `3 pipelines: 1 critical, 2 ok`.

    `unknown` is the number of further pipelines that have no status.
    """
    by_severity = Counter(answer.verdict.severity.value for answer in worst_first(answers))
    return counted(by_severity + Counter(unknown=unknown))


def counted(by_state: Counter[str]) -> str:
    """Say how many pipelines are in each state."""
    parts = ", ".join(f"{number} {word}" for word, number in by_state.items())
    return f"{count(by_state.total(), 'pipeline')}: {parts}".removesuffix(": ")


def statuses(answers: Iterable[Assessment], errors: Mapping[str, OutboxError]) -> dict[str, Any]:
    """Build a JSON document with the status of each pipeline and any errors from the definition files."""
    pipelines = [
        {**document.status(answer.facts, answer.verdict), "nothing_seen": answer.nothing_seen}
        for answer in worst_first(answers)
    ]
    return {"pipelines": pipelines, "errors": error_documents(errors)}
