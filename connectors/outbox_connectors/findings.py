"""The result type of all checks: a finding with a code, a severity, a cause and a next step."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from outbox_connectors.shared.text.shell import MAX_COMMAND_BYTES, Command, Sentence, sentence

SUMMARY_CHARACTERS = 140  # with a severity and a code, this fills two lines of 100 columns
_ASIDE = re.compile(r'\([^()]*\)|"[^"]*"')
_END_OF_SENTENCE = re.compile(r"; |\. (?=[A-Z])")


class Severity(StrEnum):
    """The severity of a finding. CRITICAL means that events can be lost or that delivery has stopped.

    A configuration finding is critical only if it has this effect in normal operation, with no other failure.
    """

    OK = "ok"
    WARNING = "warning"
    CRITICAL = "critical"

    @property
    def rank(self) -> int:
        """0, 1 or 2. A more urgent severity has a higher rank."""
        return list(Severity).index(self)

    def at_least(self, *others: Severity) -> Severity:
        """Return the most urgent of this severity and the others."""
        return max((self, *others), key=lambda severity: severity.rank)


class FindingKind(StrEnum):
    """The effect that a problem in a connector's configuration has on its pipeline."""

    LOSES_EVENTS = "loses_events"  # an event, its order or a part of its content can be lost
    STOPS = "stops"  # nothing is delivered, or a setting has no effect
    EXPOSES = "exposes"  # a secret or data can be read by others
    SLOW = "slow"
    DIFFERS = "differs"  # works, but differs from this project's settings; not an error


@dataclass(frozen=True, slots=True)
class NextStep:
    """What to do about a finding: `advice` for a person to read, and `commands` for a shell.

    The advice describes what to decide or do first, or what the commands are for. Each command can be pasted
    unchanged. The commands run in order and stop at the first failure. An empty step is falsy.

    Commands that are too long to run are dropped, and the advice says so.
    """

    advice: str | Sentence = ""
    commands: tuple[Command, ...] = ()

    def __post_init__(self) -> None:
        words = " && ".join(" ".join(command.words) for command in self.commands)
        if len(words.encode(errors="replace")) > MAX_COMMAND_BYTES:
            note = "The command is too long for a shell, so write the statements to a file and run that"
            object.__setattr__(self, "advice", self.without_commands(note).advice)
            object.__setattr__(self, "commands", ())

    def __bool__(self) -> bool:
        return bool(self.advice or self.commands)

    def __str__(self) -> str:
        """Format the step for a one-line error. The advice follows any commands as a shell comment."""
        return "  # ".join(filter(None, (self.command_line, str(self.advice))))

    @property
    def command_lines(self) -> tuple[str, ...]:
        """The commands as they are printed."""
        return tuple(map(str, self.commands))

    @property
    def command_line(self) -> str:
        return " && ".join(self.command_lines)

    def without_commands(self, note: str | Sentence) -> NextStep:
        """Return the step with a note in place of its commands, for output that cannot show them whole."""
        return NextStep(sentence("{}. {}", self.advice, note) if self.advice else note)

    def labelled(self) -> list[tuple[str, str | Sentence]]:
        """Return `("do", advice)` and `("run", command line)`, leaving out a part that is empty."""
        return [(label, text) for label, text in (("do", self.advice), ("run", self.command_line)) if text]

    def document(self) -> dict[str, object]:
        return {"advice": str(self.advice), "commands": list(self.command_lines)}


class Detail(NamedTuple):
    """A figure or a server message, shown on a separate line. `label` has at most ten characters."""

    label: str
    text: str


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of a check, worded so that a user can understand it without the manual.

    The first sentence of `cause`, up to a full stop or a semicolon, says what is wrong and must make sense
    alone. Any further sentences explain it, and are shown below the figures in `details`. `next_step` is
    empty if no action is needed. `source` cites the supporting documentation or measurement. `evidence` holds
    the observed values.

    `is_precaution` marks a potential problem. Such findings are listed after current problems.

    Three fields are only for findings about a connector's configuration:

    - `kind` is the effect of the problem on the pipeline.
    - `assumes` names the properties that the finding is based on. If one of them is a `${provider:...}`
      reference, its real value is unknown, and the finding is dropped.
    - `any_format` is True if the advice also holds for a connector with a custom record format.
    """

    code: str
    severity: Severity
    cause: str
    next_step: NextStep = field(default_factory=NextStep)
    source: str = ""
    evidence: Mapping[str, object] = field(default_factory=dict, hash=False)
    kind: FindingKind | None = None
    assumes: tuple[str, ...] = ()
    any_format: bool = False
    details: tuple[Detail, ...] = ()
    is_precaution: bool = False

    @property
    def summary(self) -> str:
        """The first sentence of the cause."""
        return _sentences(self.cause)[0]

    @property
    def one_line(self) -> str:
        """The cause and its details on a single line, for output such as JSON."""
        return "; ".join((self.cause, *(f"{label}: {text}" for label, text in self.details)))

    def labelled(self) -> list[Detail]:
        """Return what is shown below the summary: the details, and then the rest of the cause."""
        rows = list(self.details)
        for number, text in enumerate(_sentences(self.cause)[1:]):
            rows.append(Detail("" if number else "detail", text))
        return rows

    def document(self) -> dict[str, object]:
        return {
            "code": self.code,
            "severity": self.severity.value,
            "kind": self.kind,
            "cause": self.one_line,
            "next_step": self.next_step.document(),
            "source": self.source,
            "evidence": dict(self.evidence),
        }


def worst(findings: Iterable[Finding]) -> Severity:
    """Return the severity of the worst finding, or OK if there is none."""
    return Severity.OK.at_least(*(finding.severity for finding in findings))


def _sentences(text: str) -> list[str]:
    """Split text into sentences. Text inside parentheses or quotes is never split.

    A long first sentence is also split at a colon.
    """
    masked = _ASIDE.sub(lambda aside: "_" * len(aside[0]), text)
    ends = [match.start() for match in _END_OF_SENTENCE.finditer(masked)]
    ends.append(len(text))

    colon = masked.rfind(": ", 0, SUMMARY_CHARACTERS)
    if ends[0] > SUMMARY_CHARACTERS and colon >= SUMMARY_CHARACTERS // 4:  # an earlier one ends a mere prefix
        ends.insert(0, colon)

    starts = [0, *(end + len("; ") for end in ends[:-1])]
    return [text[start:end] for start, end in zip(starts, ends, strict=True)]
