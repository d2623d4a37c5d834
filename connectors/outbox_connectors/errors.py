"""The errors and exit codes of all three packages.

    OutboxError                      exit code
    ├── DefinitionError              2  the definition file is wrong (names file and line)
    ├── UsageError                   2  the command line or the arguments of a call are wrong
    ├── EventError (ValueError)      2  an event that could never be delivered
    ├── Unreachable                  6  PostgreSQL, Kafka or Connect does not answer, or denies access
    │   ├── LoginFailed              6  the server rejects the user or password
    │   └── AccessDenied             6  the user can log in but lacks a privilege
    ├── Refused                      7  a safety check blocked an operation that could lose or repeat events
    │   └── Unsupported              7  a server is too old for the operation
    └── Failed                       1  the operation was attempted and failed

Every error is one line: what is wrong, where, and what to do next. The other packages add subclasses.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from typing import ClassVar


class ExitCode(IntEnum):
    """The exit codes of `outboxctl`. They are defined only here."""

    OK = 0  # done; nothing differs; healthy
    FAILED = 1  # it ran and failed
    USAGE = 2  # bad command line or bad definition file
    DIFFERENT = 3  # `plan` found differences
    WARNING = 4  # verdict or finding of severity warning
    CRITICAL = 5  # verdict or finding of severity critical; audit found events missing
    UNREACHABLE = 6  # PostgreSQL, Kafka or Connect cannot be reached or denies access
    REFUSED = 7  # a guard stopped something that could lose or repeat events


class OutboxError(Exception):
    """The base class of all errors that this project raises deliberately.

    If the right remedy depends on what the user intends, `choices` lists the remedies, one for each line.
    `code` distinguishes problems of the same class, where a caller needs that. It is never shown.
    """

    exit_code: ClassVar[ExitCode] = ExitCode.FAILED

    def __init__(
        self, problem: str, *, remedy: str = "", where: str = "", choices: Sequence[str] = (), code: str = ""
    ) -> None:
        super().__init__(problem)
        self.problem = problem
        self.remedy = remedy
        self.where = where
        self.choices = tuple(choices)
        self.code = code

    def __str__(self) -> str:
        return "\n".join(self.lines)

    @property
    def lines(self) -> list[str]:
        """The place, the problem and the remedy in one line, followed by a line for each choice."""
        place = f"{self.where}: " if self.where else ""
        advice = f"; {self.remedy}" if self.remedy else ""
        return [f"{place}{self.problem}{advice}", *(f"  - {choice}" for choice in self.choices)]

    def in_file(self, file: str) -> str:
        """Format this error as one line that starts with the name of the definition file."""
        return str(self) if self.where.startswith(file) else f"{file}: {self}"


class DefinitionError(OutboxError):
    """The definition file is invalid or cannot be read."""

    exit_code = ExitCode.USAGE


class UsageError(OutboxError):
    """The command line or the arguments of a function call are invalid."""

    exit_code = ExitCode.USAGE


class EventError(OutboxError, ValueError):
    """Raised for an event that could never be delivered, before any SQL is sent."""

    exit_code = ExitCode.USAGE


class Unreachable(OutboxError):
    """A server does not respond, or denies access."""

    exit_code = ExitCode.UNREACHABLE


class LoginFailed(Unreachable):
    """The server is reachable but rejects the user or the password."""


class AccessDenied(Unreachable):
    """The server is reachable, but the user lacks a required privilege."""


class Refused(OutboxError):
    """A safety check refused an operation that could lose or repeat events."""

    exit_code = ExitCode.REFUSED


class Unsupported(Refused):
    """A server is older than the oldest version with which the operation works."""


class Failed(OutboxError):
    """The operation was attempted and failed."""


class MissingAtomicWarning(RuntimeWarning):
    """Issued in a Django test when a call is protected only by the test's own transaction.

    In production the call raises UsageError, unless one of its callers opens an `atomic()` block.
    """


def error_documents(errors: Mapping[str, OutboxError]) -> list[dict[str, str]]:
    """Convert the errors of several definition files to JSON documents."""
    return [
        {"file": file, "problem": error.problem, "where": error.where, "remedy": error.remedy}
        for file, error in errors.items()
    ]


def nearest(wrong: str, known: Iterable[str]) -> str:
    """Suggest the known word closest to `wrong`, or list all known words if none is close."""
    words = sorted(known)
    close = difflib.get_close_matches(wrong, words, n=1, cutoff=0.6)
    return f"did you mean {close[0]}?" if close else f"expected one of: {', '.join(words)}"
