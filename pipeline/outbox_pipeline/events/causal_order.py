"""Order the events and jobs of one chain, so that each follows its cause. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping


def in_causal_order(causes: Mapping[str, str | None]) -> Iterator[tuple[str, int]]:
    """Yield each id once, with its distance from the first cause that is known.

    `causes` maps each id to that of its cause, oldest first. An id is followed by all that it has led to.
    The ids come from applications, so they may form a circle, which is then cut at its oldest id.
    """
    effects: defaultdict[str | None, list[str]] = defaultdict(list)
    for one, cause in causes.items():
        effects[cause if cause in causes else None].append(one)

    seen = set[str]()
    waiting = [(one, 0) for one in reversed([*effects[None], *causes])]
    while waiting:
        one, depth = waiting.pop()
        if one not in seen:
            seen.add(one)
            yield one, depth
            waiting += [(effect, depth + 1) for effect in reversed(effects[one])]
