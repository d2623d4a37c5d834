"""Count recent connections to the slot, to distinguish a single restart from a restart loop."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from outbox_pipeline.watch.past.points import Point

LATELY_SECONDS = 600.0
CALM = 2.0  # the restarts are over when a session lasts this many times longer than those before it


@dataclass(frozen=True, slots=True)
class Restarts:
    """A restart loop: the slot's consumer reconnected `sessions` times within `seconds`."""

    sessions: int
    seconds: float


def restarts_of(points: Sequence[Point], at_least: int) -> Restarts | None:
    """Detect whether the connector keeps reconnecting to the slot. Return None if it does not.

    Each change of the process id that holds the slot counts as one reconnection. It takes `at_least`
    reconnections within the last LATELY_SECONDS to make a restart loop. The loop is over once a connection
    lasts much longer than the earlier ones.
    """
    now = points[-1].at
    began: list[float] = []
    last: int | None = None
    for point in points:
        if point.pid is None or point.pid == last:
            continue
        if last is not None and now - point.at <= LATELY_SECONDS:
            began.append(point.at)
        last = point.pid
    if len(began) < at_least:
        return None
    usual = (began[-1] - began[0]) / (len(began) - 1)
    if now - began[-1] > max(usual * CALM, LATELY_SECONDS / 10):
        return None
    return Restarts(len(began), now - began[0])
