"""Decide which row a record proves, if its id does not say so alone. No I/O.

A serial id comes again after a restore or a restart of its sequence, often with the same key. A partitioned
table, or one without a unique index, can hold any id twice.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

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
    """Return the pairs whose record is not older than its row, and the rows of which that is not known.

    A row's clock may be `skew` seconds ahead. A record from before `restarted_at` gets no such allowance: if
    it is older, it is that of an earlier row.
    """
    proving, doubted = [], []
    for at, (place, occurred) in enumerate(zip(matches.places, matches.occurred, strict=True)):
        written = _seconds(times[place])
        if written >= restarted_at:
            if occurred is not None and written + skew < occurred:
                doubted.append(matches.numbers[at])
            else:
                proving.append(at)
        elif occurred is None or (written < occurred and skew == inf):
            doubted.append(matches.numbers[at])
        elif written >= occurred:
            proving.append(at)
    return matches.only(proving), PositionSet.of(doubted)


def without_earlier(
    matches: Matches, times: Sequence[int], missing: PositionSet, judged_at: float
) -> Matches:
    """Leave out the records that were written before a missing row. They are those of a row that is gone."""

    def is_earlier(at: int) -> bool:
        occurred = matches.occurred[at]
        if occurred is None or matches.numbers[at] not in missing:
            return False
        return _seconds(times[matches.places[at]]) < min(occurred, judged_at)

    return matches.only([at for at in range(len(matches.numbers)) if not is_earlier(at)])


def one_row_each(matches: Matches, times: Sequence[int], unresolved: PositionSet) -> Matches:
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
        return number in unresolved and number not in taken, before, number if before else -number

    chosen = []
    for place in sorted(pairs):
        chosen.append(max(pairs[place], key=rank))
        taken.add(matches.numbers[chosen[-1]])
    return matches.only(chosen)
