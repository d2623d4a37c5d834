"""Combine the exit codes of several pipelines, or of several shards, into one."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from outbox_connectors.errors import ExitCode

# The command exits with the first code in this list that any pipeline or shard produced.
PRECEDENCE: Final = (
    ExitCode.USAGE,
    ExitCode.CRITICAL,
    ExitCode.UNREACHABLE,
    ExitCode.REFUSED,
    ExitCode.FAILED,
    ExitCode.WARNING,
    ExitCode.DIFFERENT,
    ExitCode.OK,
)


def most_important(codes: Iterable[int]) -> int:
    """Return the most important of several exit codes, as ranked by PRECEDENCE, or OK if `codes` is empty."""
    return min(codes, key=PRECEDENCE.index, default=ExitCode.OK)
