"""Decide which worker owns which stripe. Pure.

There is no coordinator, only PostgreSQL advisory locks. Every worker holds one shared lock, so that the
workers can be counted. It also holds an exclusive lock for each stripe that it owns. Each worker looks at
these locks, and releases or acquires stripes until it has its fair share.
"""

from __future__ import annotations

import random
from collections.abc import Collection
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class StripeMoves:
    """The stripes that a worker should release, and those that it may try to acquire."""

    release: tuple[int, ...] = ()
    take: tuple[int, ...] = ()


def moves(
    stripes: int,
    workers: int,
    *,
    mine: Collection[int],
    held: Collection[int],
    rng: random.Random,
) -> StripeMoves:
    """Decide which stripes this worker should release or acquire to balance the load.

    Each worker owns at most ceil(stripes / workers) stripes. `held` contains the stripes owned by any worker,
    including those in `mine`. Free stripes are tried in random order, to avoid collisions with other workers.
    """
    share = -(-stripes // max(1, workers))
    if len(mine) > share:
        return StripeMoves(release=tuple(sorted(mine)[share - len(mine) :]))
    free = [stripe for stripe in range(stripes) if stripe not in held]
    rng.shuffle(free)
    return StripeMoves(take=tuple(free[: share - len(mine)]))
