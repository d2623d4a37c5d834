"""Decide which row a record proves, if its id does not say so alone. No I/O.

A serial id comes again after a restore or a restart of its sequence, often with the same key. A partitioned
table, or one without a unique index, can hold any id twice.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from outbox_pipeline.reconciliation.position_set import PositionSet


@dataclass(frozen=True, slots=True)
class Matches:
    """Rows and records that have the same id and key. Each list has an entry for each pair."""

    numbers: list[int]
    places: list[int]  # the indexes of the records
    occurred: list[float | None]  # the times of the rows, in epoch seconds

    def only(self, pairs: Sequence[int]) -> Matches:
        return Matches(
            [self.numbers[at] for at in pairs],
            [self.places[at] for at in pairs],
            [self.occurred[at] for at in pairs],
        )


def _seconds(timestamp: int) -> float:
    return (timestamp + 1) / 1000  # it was rounded down


def without_older(
    matches: Matches, times: Sequence[int], skew: float, restarted_at: float
) -> tuple[Matches, PositionSet]:
    """Return the pairs whose record is not older than its row, and the rows of the other pairs.

    A row's clock may be `skew` seconds ahead. A record from before `restarted_at` gets no such allowance, and
    proves no row without a time.
    """

    def is_older(place: int, occurred: float | None) -> bool:
        written = _seconds(times[place])
        if written < restarted_at:
            return occurred is None or written < occurred
        return occurred is not None and written + skew < occurred

    older = list(map(is_older, matches.places, matches.occurred))
    doubted = PositionSet.of(number for number, one in zip(matches.numbers, older, strict=True) if one)
    return matches.only([at for at, one in enumerate(older) if not one]) if doubted else matches, doubted


def one_row_each(matches: Matches, times: Sequence[int], sought: PositionSet) -> Matches:
    """Give each record to one row: one that has no record yet, and of these the last one before it."""
    if len(set(matches.places)) == len(matches.places):
        return matches
    pairs: defaultdict[int, list[int]] = defaultdict(list)
    for at, place in enumerate(matches.places):
        pairs[place].append(at)
    taken: set[int] = set()

    def rank(at: int) -> tuple[bool, bool, int]:
        number, occurred = matches.numbers[at], matches.occurred[at]
        before = occurred is not None and occurred <= _seconds(times[matches.places[at]])
        return number in sought and number not in taken, before, number if before else -number

    chosen = []
    for place in sorted(pairs):
        chosen.append(max(pairs[place], key=rank))
        taken.add(matches.numbers[chosen[-1]])
    return matches.only(chosen)
