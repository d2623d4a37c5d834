"""Every statement that the pipeline sends to PostgreSQL, in one file for each topic."""

from __future__ import annotations

from typing import LiteralString

from outbox_connectors.shared.clients import statements


def get(name: str, server_major: int = 0) -> LiteralString:
    """Return the newest variant of a statement that `server_major` supports. Raises KeyError if unknown."""
    return statements.read(__name__, name, server_major)
