"""Pure functions that summarize several pipelines as table rows, one line of text or JSON."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from outbox_connectors.errors import OutboxError, error_documents
from outbox_connectors.findings import Severity
from outbox_pipeline.watch.assessment import Assessment
from outbox_pipeline.watch.output import document
from outbox_pipeline.watch.rules.formatting import count, duration, size
from outbox_pipeline.watch.verdict import rank

HEADER = ("PIPELINE", "SEVERITY", "VERDICT", "WAL KEPT", "TIME LEFT", "CAUSE")


@dataclass(frozen=True, slots=True)
class PipelineStatus:
    """A pipeline's JSON status document, with the fields that the overview table needs."""

    content: Mapping[str, Any]
    pipeline: str
    severity: Severity
    seconds_left: float  # until events may be lost; infinite if there is no forecast
    nothing_seen: bool  # no server answered
    row: tuple[str, ...]  # the columns in HEADER

    @classmethod
    def of(cls, answer: Assessment) -> Self:
        content = {**document.status(answer.facts, answer.verdict), "nothing_seen": answer.nothing_seen}
        name, severity, slot = str(content["pipeline"]), Severity(content["severity"]), content["slot"] or {}
        retained, left = slot.get("retained_bytes"), (slot.get("seconds_left") or {}).get("earliest")
        row = (
            name,
            severity.value,
            str(content["verdict"]),
            "-" if retained is None else size(retained),
            "-" if left is None else duration(left),
            "" if severity is Severity.OK else str(content["cause"]),
        )
        seconds = math.inf if left is None else float(left)
        return cls(content, name, severity, seconds, answer.nothing_seen, row)


def worst_first(found: Iterable[PipelineStatus]) -> list[PipelineStatus]:
    """Sort pipelines by descending severity, then by the time until events may be lost, then by name."""
    return sorted(found, key=lambda one: (-rank(one.severity), one.seconds_left, one.pipeline))


def summary(found: Sequence[PipelineStatus], unknown: int) -> str:
    """Count the pipelines by severity, as in `3 pipelines: 1 critical, 2 ok`.

    `unknown` is the number of further pipelines that have no status.
    """
    counted = Counter(one.severity.value for one in worst_first(found))
    counted["unknown"] = unknown
    parts = ", ".join(f"{number} {word}" for word, number in counted.items() if number)
    return f"{count(counted.total(), 'pipeline')}: {parts}".removesuffix(": ")


def statuses(found: Iterable[PipelineStatus], errors: Mapping[str, OutboxError]) -> dict[str, Any]:
    """Build a JSON document with each pipeline's status and the error of each failed definition file."""
    return {"pipelines": [one.content for one in worst_first(found)], "errors": error_documents(errors)}
