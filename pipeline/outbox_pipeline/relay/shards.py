"""Decide which worker owns which shard. Pure.

There is no coordinator, only PostgreSQL advisory locks. Every worker holds one shared lock, so that the
workers can be counted. It also holds an exclusive lock for each shard that it owns. Each worker looks at
these locks, and releases or acquires shards until it has its fair share.
"""

from __future__ import annotations

import random
from collections.abc import Collection
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ShardMoves:
    """The shards that a worker should release, and those that it may try to acquire."""

    release: tuple[int, ...] = ()
    take: tuple[int, ...] = ()


def moves(
    shards: int,
    workers: int,
    *,
    mine: Collection[int],
    held: Collection[int],
    rng: random.Random,
) -> ShardMoves:
    """Decide which shards this worker should release or acquire to balance the load.

    Each worker owns at most ceil(shards / workers) shards. `held` contains the shards owned by any worker,
    including those in `mine`. Free shards are tried in random order, to avoid collisions with other workers.
    """
    share = -(-shards // max(1, workers))
    if len(mine) > share:
        return ShardMoves(release=tuple(sorted(mine)[share - len(mine) :]))
    free = [shard for shard in range(shards) if shard not in held]
    rng.shuffle(free)
    return ShardMoves(take=tuple(free[: share - len(mine)]))
