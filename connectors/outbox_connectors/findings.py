"""A problem and what to do about it, and the finding that reports it under a code and a severity."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field, fields, replace
from enum import StrEnum
from typing import Any, NamedTuple, Self

from outbox_connectors.shared.text.shell import MAX_COMMAND_BYTES, Command, Sentence, sentence

HEADLINE_CHARACTERS = 140  # with a severity and a code, this fills two lines of 100 columns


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
class Problem:
    """Something that is wrong and what to do about it, worded so that a user needs no manual.

    `summary` says what is wrong in one short sentence, and must make sense alone. `reason` continues it after
    a colon. The sentences of `explanation` are shown below the figures in `details`. None of them ends with a
    full stop. `next_step` is empty if no action is needed. `evidence` holds the observed values.

    A `severity` of None leaves it to whoever reports the problem.
    """

    summary: str
    next_step: NextStep = field(default_factory=NextStep)
    evidence: Mapping[str, object] = field(default_factory=dict, hash=False)
    severity: Severity | None = None
    _: KW_ONLY
    reason: str = ""
    explanation: tuple[str, ...] = ()  # empty sentences are dropped
    details: tuple[Detail, ...] = ()
    stalled: float | None = None  # the seconds for which delivery has stood still; may raise the severity
    is_precaution: bool = False  # a potential problem, which is listed after the current ones
    lacks_privilege: bool = False  # a role with more privileges would not have the problem

    def __post_init__(self) -> None:
        object.__setattr__(self, "explanation", tuple(filter(None, self.explanation)))

    @classmethod
    def of(cls, problem: Problem, /, **further: Any) -> Self:
        """Build an instance from the fields that every `Problem` has, and the `further` ones."""
        return cls(**{one.name: getattr(problem, one.name) for one in fields(Problem)} | further)

    @property
    def sentences(self) -> tuple[str, ...]:
        """The summary with its reason, and then the explanation."""
        return (f"{self.summary}: {self.reason}" if self.reason else self.summary, *self.explanation)

    @property
    def headline(self) -> str:
        """The summary, with its reason if there is room for it."""
        first = self.sentences[0]
        return first if len(first) <= HEADLINE_CHARACTERS else self.summary

    @property
    def cause(self) -> str:
        """All sentences as running text."""
        first, *others = self.sentences
        return first + "".join(f". {text}" if text[0].isupper() else f"; {text}" for text in others)

    @property
    def one_line(self) -> str:
        """The cause and its details on a single line, for output such as JSON."""
        return "; ".join((self.cause, *(f"{label}: {text}" for label, text in self.details)))

    def explained(self, *sentences: str) -> Self:
        """Return a copy with these sentences at the end of the explanation."""
        return replace(self, explanation=(*self.explanation, *sentences))

    def introduced(self, words: str) -> Self:
        """Return a copy whose summary starts with `words`, such as "shard 1 of 2: "."""
        return replace(self, summary=words + self.summary)

    def labelled(self) -> list[Detail]:
        """Return what is shown below the headline: the details, and then the rest of the cause."""
        rest = self.explanation if self.headline == self.sentences[0] else (self.reason, *self.explanation)
        return [
            *self.details,
            *(Detail("" if number else "detail", text) for number, text in enumerate(rest)),
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding(Problem):
    """The result of a check: a problem with a code and a severity.

    `source` cites the supporting documentation or measurement. `restates` has the codes of the checks whose
    findings this one repeats.

    Three fields are only for findings about a connector's configuration:

    - `kind` is the effect of the problem on the pipeline.
    - `assumes` names the properties that the finding is based on. If one of them is a `${provider:...}`
      reference, its real value is unknown, and the finding is dropped.
    - `any_format` is True if the advice also holds for a connector with a custom record format.
    """

    code: str
    severity: Severity = field()
    source: str = ""
    restates: tuple[str, ...] = ()
    kind: FindingKind | None = None
    assumes: tuple[str, ...] = ()
    any_format: bool = False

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
