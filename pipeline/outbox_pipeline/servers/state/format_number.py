"""Reject stored JSON with an unsupported format number, so that it is neither misread nor overwritten."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from outbox_connectors.errors import Refused


class UnknownFormat(Refused):
    """Stored data has a format number that this release does not read."""


def check(document: object, expected: int, where: str) -> None:
    """Raise UnknownFormat if the document has another format number, and ValueError if it has none."""
    number = document.get("format") if isinstance(document, dict) else None
    if type(number) is not int:
        raise ValueError("the format number is missing")
    if number != expected:
        raise UnknownFormat(
            f"it has format {number}, but this release reads only format {expected}",
            where=where,
            remedy="use the release that wrote it, or delete it to discard its contents",
        )


def check_file(path: Path, expected: int) -> None:
    """Raise UnknownFormat if the file has another format number. A missing or damaged file is ignored."""
    with suppress(OSError, ValueError):
        check(json.loads(path.read_text("utf-8")), expected, str(path))
