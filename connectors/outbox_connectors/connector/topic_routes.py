"""Rename a topic as Kafka's RegexRouter does, which Debezium's Event Router uses too. Performs no I/O.

The replacement follows the rules of Java's `Matcher.appendReplacement`.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from typing import Final

from outbox_connectors.connector.config_view import in_python, is_cheap

_TOKEN: Final = re.compile(
    r"\\(?P<escaped>.?)|\$(?:\{(?P<name>[A-Za-z][A-Za-z0-9]*)\}|(?P<digits>[0-9]*))|[^\\$]+", re.DOTALL
)


class InvalidReplacement(ValueError):
    """Java would raise an exception for the first topic that matches."""


def parse(pattern: str, replacement: str) -> list[str | int] | None:
    """Split a replacement into literal texts and the numbers of groups.

    Returns None if Python cannot compile the pattern. Raises InvalidReplacement.
    """
    try:
        with warnings.catch_warnings(action="error"):  # for syntax that Python may read differently
            compiled = re.compile(in_python(pattern))
    except (re.error, Warning, ValueError, OverflowError, RecursionError):
        return None
    return [part for token in _TOKEN.finditer(replacement) for part in _parts_of(token, compiled)]


def _parts_of(token: re.Match[str], pattern: re.Pattern[str]) -> Iterator[str | int]:
    name, digits = token["name"], token["digits"]
    if token["escaped"] == "":
        raise InvalidReplacement("it ends with a backslash")
    if digits == "":
        raise InvalidReplacement("it has a $ that is followed by neither a digit nor {name}")
    if (name and name not in pattern.groupindex) or (digits and int(digits[0]) > pattern.groups):
        raise InvalidReplacement(f"the pattern has no group {name or digits[0]}")

    if name:
        yield pattern.groupindex[name]
    elif digits:  # Java takes further digits for as long as there is such a group
        length = 1
        while length < len(digits) and int(digits[: length + 1]) <= pattern.groups:
            length += 1
        yield from (int(digits[:length]), digits[length:])
    else:
        yield token["escaped"] or token[0]


def replaced(pattern: str, replacement: str, topic: str) -> str | None:
    """Return the new name of `topic`, or None if Java would fail or its result cannot be predicted.

    The topic is unchanged unless the pattern matches all of it. What is replaced is the first match, which
    can be shorter.
    """
    translated = in_python(pattern)
    if not is_cheap(translated, len(topic)) or parse(pattern, "") is None:
        return None
    first = re.match(translated, topic)
    if first is None or not re.fullmatch(translated, topic):
        return topic

    try:
        parts = parse(pattern, replacement) or ()
    except InvalidReplacement:
        return None
    return (
        "".join(part if isinstance(part, str) else first[part] or "" for part in parts) + topic[first.end() :]
    )
