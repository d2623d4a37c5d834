"""Make text that others have written safe for terminals and logs. Every output goes through this module."""

from __future__ import annotations

import json
import re
from typing import Final

MAX_LOGGED_BYTES: Final = 8000
_BEYOND_ASCII = re.compile(r"[^\x00-\x7e]")


def escaped(text: str) -> str:
    """Return a text as one line, with escapes for what a terminal would interpret or hide.

    That is control characters, line separators, bidirectional marks and lone surrogates. Letters of every
    script stay, and so do backslashes, so escaping twice changes nothing.
    """
    if text.isprintable():
        return text
    return text.translate({ord(char): ascii(char)[1:-1] for char in set(text) if not char.isprintable()})


def excerpt(text: str, limit: int = MAX_LOGGED_BYTES) -> str:
    """Escape a text and cut it to `limit` bytes. The middle is left out, since a remedy comes last."""
    start = escaped(text[: limit + 1]).encode()
    if len(start) <= limit:
        return start.decode()
    note = f" [cut from {len(text):,} characters] ".encode()
    end = escaped(text[-limit:]).encode()[-(limit // 8) :]
    return (start[: limit - len(note) - len(end)] + note + end).decode(errors="ignore")


def json_text(document: object, *, indent: int | None = None) -> str:
    """Write JSON with escapes for the same characters as `escaped`. A parser reads the original values."""
    text = json.dumps(document, indent=indent, ensure_ascii=False, default=str)
    return _BEYOND_ASCII.sub(_json_character, text)


def _json_character(found: re.Match[str]) -> str:
    return found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1]
