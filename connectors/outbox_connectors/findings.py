"""The result type of all checks: a finding with a code, a severity, a cause and a next step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from outbox_connectors.errors import ExitCode


class Severity(StrEnum):
    """The severity of a finding. CRITICAL means that events can be lost or that delivery has stopped."""

    OK = "ok"
    WARNING = "warning"
    CRITICAL = "critical"

    @property
    def exit_code(self) -> ExitCode:
        """Return the exit code of a command whose most severe finding has this severity."""
        return {
            Severity.OK: ExitCode.OK,
            Severity.WARNING: ExitCode.WARNING,
            Severity.CRITICAL: ExitCode.CRITICAL,
        }[self]


class FindingKind(StrEnum):
    """The effect that a problem in a connector's configuration has on its pipeline."""

    LOSES_EVENTS = "loses_events"  # an event, its order or a part of its content can be lost
    STOPS = "stops"  # nothing is delivered, or a setting has no effect
    EXPOSES = "exposes"  # a secret or data can be read by others
    SLOW = "slow"
    DIFFERS = "differs"  # works, but in another way than this project's contract: no error


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of a check, worded so that a user can understand it without the manual.

    `cause` is a sentence with the relevant names and numbers. `next_step` is a command or a setting, and is
    empty if no action is needed. `source` cites the supporting documentation or measurement. `evidence` holds
    the observed values.

    Three fields are only for findings about a connector's configuration:

    - `kind` is the effect of the problem on the pipeline.
    - `assumes` names the properties that the finding is based on. If one of them is a `${provider:...}`
      reference, its real value is unknown, and the finding is dropped.
    - `any_format` is True if the advice also holds for a connector with a custom record format.
    """

    code: str
    severity: Severity
    cause: str
    next_step: str = ""
    source: str = ""
    evidence: Mapping[str, object] = field(default_factory=dict, hash=False)
    kind: FindingKind | None = None
    assumes: tuple[str, ...] = ()
    any_format: bool = False
