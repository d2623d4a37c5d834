"""Parse and build the value of `write-off --scope`, which identifies the losses that `status` showed.

A scope is a list of parts, such as `unknown-5120-9f3c01ab,gap-7-04d2e6b1`. Each part ends with a digest of
the loss as it was shown, so the part stops matching if the loss changes. This module does no I/O.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.shell import Command, outboxctl


class LossKind(StrEnum):
    """The kind of loss that a scope part refers to. It determines the meaning of the part's number."""

    MISSING = "missing"  # missing events without a row, up to this position
    UNKNOWN = "unknown"  # unknown events up to this position
    GAP = "gap"  # the gap with this id
    TABLE = "table"  # a table's changes without a record, counted up to this time in epoch milliseconds


_PART: Final = re.compile(rf"({'|'.join(LossKind)})-([0-9]{{1,19}})-([0-9a-f]{{8}})")


@dataclass(frozen=True, slots=True)
class ScopePart:
    """The part of a scope that identifies one loss."""

    kind: LossKind
    number: int
    digest: str

    @classmethod
    def of(cls, kind: LossKind, number: int, *facts: object) -> ScopePart:
        """Return the part for a loss. `facts` are JSON-serializable values that identify the loss."""
        return cls(kind, number, hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:8])

    def __str__(self) -> str:
        return f"{self.kind}-{self.number}-{self.digest}"


def parse(text: str) -> tuple[ScopePart, ...]:
    """Split a scope into its parts. Raises UsageError if the text is not a valid scope."""
    parts = []
    for word in text.split(","):
        match = _PART.fullmatch(word)
        if match is None:
            remedy = f"copy the whole command that {outboxctl('status')} prints"
            raise UsageError("is not a valid write-off scope", where="--scope", remedy=remedy)
        parts.append(ScopePart(LossKind(match[1]), int(match[2]), match[3]))
    return tuple(parts)


def write_off_command(parts: Iterable[ScopePart | str], reason: str) -> Command:
    """Return the command that writes off exactly these losses.

    `reason` will be attributed to the operator, so it must not contain unverified claims.
    """
    return outboxctl("write-off --scope {} --reason {}", ",".join(map(str, parts)), reason)
