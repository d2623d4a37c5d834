"""Evaluate the regular expressions of a connector's configuration without hanging on slow patterns."""

from __future__ import annotations

import json
import math
import re
import subprocess
import sys
from functools import lru_cache
from typing import Final

_MAX_STEPS: Final = 1_000_000
# Matches repeated groups, whose cost has no simple bound, and syntax that triggers a FutureWarning.
_UNUSUAL = re.compile(r"\)[*+{]|\(\?\w*[x#]|\[\[|--|&&|~~|\|\|")
# `re` has no time limit, and a thread cannot be killed. The kernel kills this script after 0.5 s of CPU time.
_LIMITED_MATCH: Final = """
import json, re, signal, sys
signal.setitimer(signal.ITIMER_VIRTUAL, 0.5)
print(re.fullmatch(*json.load(sys.stdin)) is not None)
"""


def matches(pattern: str, text: str) -> bool | None:
    """Return whether a Java regular expression matches the whole text.

    Returns None if Python cannot compile the pattern or the match times out. Patterns that could backtrack
    heavily run in a child process with a time limit. All other patterns run in this process.
    """
    # Java writes named groups without the P; the other syntax that is used for names is the same.
    pattern = re.sub(r"\(\?<(?![=!])", "(?P<", pattern)
    if not _is_cheap(pattern, len(text)):
        return _matches_in_child(pattern, text)
    try:
        return re.fullmatch(pattern, text) is not None
    except (re.error, ValueError, OverflowError, RecursionError):
        return None


def _is_cheap(pattern: str, length: int) -> bool:
    """Return whether matching the pattern against a text of this length needs only limited backtracking."""
    repeats, choices = sum(map(pattern.count, "*+{")), sum(map(pattern.count, "?|"))
    if repeats > 20 or _UNUSUAL.search(pattern):
        return False
    return math.comb(length + repeats, repeats) << choices <= _MAX_STEPS


@lru_cache(maxsize=256)
def _matches_in_child(pattern: str, text: str) -> bool | None:
    command = [sys.executable, "-I", "-S", "-c", _LIMITED_MATCH]
    done = subprocess.run(
        command, input=json.dumps([pattern, text]), capture_output=True, text=True, check=False
    )
    return {"True": True, "False": False}.get(done.stdout.strip())
