"""Pure functions that summarize several pipelines as table rows, one line of text or JSON."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from outbox_connectors.errors import OutboxError, error_documents
from outbox_connectors.findings import Severity
from outbox_pipeline.watch.assess import Assessment
from outbox_pipeline.watch.output import document
from outbox_pipeline.watch.rules.formatting import count, duration, size
from outbox_pipeline.watch.verdict import rank

HEADER = ("PIPELINE", "SEVERITY", "VERDICT", "WAL KEPT", "TIME LEFT", "CAUSE")


def worst_first(answers: Iterable[Assessment]) -> list[Assessment]:
    """Sort assessments by descending severity, then by the time until events may be lost, then by name."""
    return sorted(
        answers, key=lambda one: (-rank(one.verdict.severity), _seconds_left(one), one.facts.names.pipeline)
    )


def _seconds_left(answer: Assessment) -> float:
    left = answer.facts.left
    return math.inf if left is None or left.earliest is None else left.earliest


def row(answer: Assessment) -> tuple[str, ...]:
    """Return a pipeline's table row, with the columns in HEADER.

    The cause column is empty if the severity is ok.
    """
    facts, verdict, left = answer.facts, answer.verdict, _seconds_left(answer)
    return (
        facts.names.pipeline,
        verdict.severity.value,
        verdict.key.value,
        "-" if facts.retained is None else size(facts.retained),
        "-" if math.isinf(left) else duration(left),
        "" if verdict.severity is Severity.OK else verdict.cause,
    )


def summary(answers: Sequence[Assessment], unknown: int) -> str:
    """Count the pipelines by severity, as in `3 pipelines: 1 critical, 2 ok`."""
    counted = Counter(answer.verdict.severity.value for answer in worst_first(answers))
    counted["unknown"] = unknown
    parts = ", ".join(f"{number} {word}" for word, number in counted.items() if number)
    return f"{count(counted.total(), 'pipeline')}: {parts}".removesuffix(": ")


def statuses(answers: Iterable[Assessment], errors: Mapping[str, OutboxError]) -> dict[str, Any]:
    """Build a JSON document with each pipeline's status and the error of each failed definition file."""
    return {
        "pipelines": [document.status(answer.facts, answer.verdict) for answer in worst_first(answers)],
        "errors": error_documents(errors),
    }
