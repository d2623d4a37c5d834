"""What the watch knows about a pipeline when somebody asks, and how old that knowledge is."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from outbox_connectors.shared.text.formatting import duration
from outbox_pipeline.watch.assessment import Assessment, VerdictChange
from outbox_pipeline.watch.output import document


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A pipeline's last assessment, if there is one, and its age."""

    pipeline: str
    answer: Assessment | None
    changes: Sequence[VerdictChange] = ()
    age_seconds: float = 0.0
    is_outdated: bool = False

    @property
    def current(self) -> Assessment | None:
        """The assessment, unless it is too old to say anything about the present."""
        return None if self.is_outdated else self.answer

    @property
    def why_unknown(self) -> str:
        """Why there is no `current` assessment."""
        if self.answer is None:
            return "The watch is waiting for its first sample"
        return f"The watch has taken no sample for {duration(self.age_seconds)}"

    def document(self) -> dict[str, Any]:
        """Build the content of /status.json. An outdated status is moved to the field `last`."""
        status = self.answer and document.status(self.answer.facts, self.answer.verdict)
        age = {"outdated": self.is_outdated, "age_seconds": round(self.age_seconds, 1) if status else None}
        if status and not self.is_outdated:
            return status | age

        unknown = {"pipeline": self.pipeline, "verdict": None, "severity": "unknown"}
        return {**unknown, "cause": self.why_unknown, **age, "last": status}
