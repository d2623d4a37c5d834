"""Texts, bytes and JSON documents that programs tend to get wrong."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeAlias

from hypothesis import strategies as st

NUMBERS: Final = ("0", "-1", "1", "²", "٣", "nan", "inf", "1e999", "1e-320", "0x10", str(2**63), "9" * 5000)
TIMES: Final = ("0001-01-01T00:00+23:59", "9999-12-31T23:59-23:59", "2026-01-01", "infinity", "0s", "1ms")
QUANTITIES: Final = ("999999999 days", "9" * 400 + "s", "9" * 400 + "GB", "1s" * 5000, "0B")
CONTROLS: Final = (
    "\x1b]0;owned\x07",
    "a\nerror: forged\nb",
    "\r",
    "\x9b2J",
    "\u202e",
    "\x7f",
    "\0",
    "\udcff",
)
SYNTAX: Final = ("", " ", "'", '"', "\\", "%", "%s", "{", "{0}", "${", "${a:b}", "$9", ".", "a.b.c", ",", ":")
PATTERNS: Final = ("(", "[[a]", "((.*)*)*!", ".*" * 30 + "!", "a{99999999999}", "(" * 500 + ")" * 500)
ADDRESSES: Final = ("http://[", "http://127.0.0.1:99999", "[::1", "127.0.0.1:²", "://")
LONG_TEXTS: Final = ("a" * 100_000, "é" * 3000, "${a:" * 30_000, "[" * 2000 + "]" * 2000, "a," * 5000)
YAML: Final = ("!!map ", "&a ", "*a", "<<: ", '"\\UFFFFFFFF"', "[" * 400 + "]" * 400)
KNOWN: Final = (*YAML, *NUMBERS, *TIMES, *QUANTITIES, *CONTROLS, *SYNTAX, *PATTERNS, *ADDRESSES, *LONG_TEXTS)


def any_of(*texts: str) -> st.SearchStrategy[str]:
    """Like `sampled_from`, but with a short repr: Hypothesis builds it often, and warns about a long one."""
    return st.sampled_from(range(len(texts))).map(lambda index: texts[index])


TEXTS: Final = st.one_of(
    any_of(*KNOWN),
    st.lists(any_of(*KNOWN), min_size=1, max_size=2).map("".join),
    st.text(max_size=20),
)
BYTES: Final = TEXTS.map(lambda text: text.encode("utf-8", "surrogateescape")) | st.binary(max_size=40)
DOCUMENTS: Final = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=4,
)

# Which member of a document, what is done to it, and with which value.
Edit: TypeAlias = tuple[int, str, Any]
_PLACES: Final = st.sampled_from(range(1000))
EDITS: Final[st.SearchStrategy[list[Edit]]] = st.lists(
    st.tuples(_PLACES, st.sampled_from(("replace", "append", "rename")), TEXTS)
    | st.tuples(_PLACES, st.sampled_from(("replace", "remove")), DOCUMENTS),
    min_size=1,
    max_size=3,
)
# Where in a file, how many bytes are removed, and what is inserted.
Splice: TypeAlias = tuple[int, int, bytes]
SPLICES: Final = st.tuples(st.integers(0, 5000), st.sampled_from((0, 1, 10, 10**9)), BYTES)


def edited(document: Any, edits: Sequence[Edit]) -> Any:
    """Return a copy of a JSON document in which some members are changed."""
    root = [copy.deepcopy(document)]
    for place, action, value in edits:
        members = list(_members(root))
        parent, key = members[place % len(members)]
        if action == "remove" and parent is not root:
            del parent[key]
        elif action == "rename" and isinstance(parent, dict):
            parent[key + value] = parent.pop(key)
        elif action == "append" and isinstance(parent[key], str):
            parent[key] += value
        else:
            parent[key] = copy.deepcopy(value)
    return root[0]


def _members(parent: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(parent, dict | list):
        for key in parent if isinstance(parent, dict) else range(len(parent)):
            yield parent, key
            yield from _members(parent[key])


def spliced(content: bytes, splice: Splice) -> bytes:
    """Replace a part of a file."""
    at, length, insertion = splice
    at %= len(content) + 1
    return content[:at] + insertion + content[at + length :]
