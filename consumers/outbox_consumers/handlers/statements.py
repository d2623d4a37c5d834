"""Tell from the text of a handler's statement what it does to the transaction around it."""

from __future__ import annotations

import re
from enum import Enum, auto
from functools import lru_cache
from typing import Final

_LONGEST_CACHED: Final = 4096  # characters
_NOT_CODE: Final = re.compile(
    r"""--[^\n]*|/\*.*?\*/|\be'(?:[^'\\]|\\.|'')*'|'[^']*'|"[^"]*"|(\$\w*\$).*?\1""", re.DOTALL
)
# END is looked for only at the start, because it also closes the body of a function (BEGIN ATOMIC).
_ENDING: Final = re.compile(
    r"^\s*end\b|(?:^|;)\s*(?:commit|abort|prepare\s+transaction|set\b[^;]*(?:read\s+|transaction_read_)only"
    r"|rollback(?!(?:\s+work|\s+transaction)?\s+to\b))\b"
)
_SETTING: Final = re.compile(r"\s*(?:set|lock)\b[^;]*;?\s*")
_STATEFUL: Final = re.compile(
    r"(?:^|;)\s*(?!(?:select|insert|update|delete|merge|with|values|table|copy|call|show)\b)[a-z]"
)
_WRITING: Final = re.compile(
    r"(?:^|[;()])\s*(?:insert|update|delete|merge|truncate|call|create|alter|drop)\s", re.IGNORECASE
)


class StatementKind(Enum):
    """What a statement does to its transaction."""

    PLAIN = auto()  # reads or writes rows
    STATEFUL = auto()  # may leave something that lasts until the commit: ON COMMIT DROP, a notification
    SETTING = auto()  # the same, but takes no snapshot, so that an isolation level can still be chosen
    REFUSED = auto()  # ends the transaction, or makes it read only


def kind_of(text: str) -> StatementKind:
    """Classify a statement, or several that are separated by semicolons."""
    return _cached_kind(text) if len(text) <= _LONGEST_CACHED else _kind(text)


def writes(text: str) -> bool:
    """Return whether a statement is one that changes data. What a function does cannot be seen."""
    return _WRITING.match(text) is not None or _WRITING.search(_NOT_CODE.sub(" ", text)) is not None


def _kind(text: str) -> StatementKind:
    text = text.lower()
    code = _NOT_CODE.sub(" ", text)
    if _ENDING.search(code):
        return StatementKind.REFUSED
    if _SETTING.fullmatch(code):
        return StatementKind.SETTING
    stateful = _STATEFUL.search(code) or "set_config" in text or "pg_notify" in text  # these may be quoted
    return StatementKind.STATEFUL if stateful else StatementKind.PLAIN


_cached_kind: Final = lru_cache(maxsize=1024)(_kind)
