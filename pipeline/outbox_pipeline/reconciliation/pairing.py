"""Match records to rows when the event id alone is ambiguous. No I/O.

A serial id can be reused after a restore or a sequence restart, often with the same key. A partitioned table,
or a table without a unique index, can hold any id twice.

`times` holds the timestamps of a batch's records, in epoch milliseconds. All other times are in seconds.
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

    numbers: list[int]  # of the rows
    record_indexes: list[int]  # in their batch
    occurred: list[float | None]  # the times of the rows, in epoch seconds

    def only(self, pairs: Sequence[int]) -> Matches:
        return Matches(
            [self.numbers[pair] for pair in pairs],
            [self.record_indexes[pair] for pair in pairs],
            [self.occurred[pair] for pair in pairs],
        )


def _seconds(timestamp: int) -> float:
    return (timestamp + 1) / 1000  # it was rounded down


def without_older(
    matches: Matches, times: Sequence[int], skew: float, restarted_at: float
) -> tuple[Matches, PositionSet]:
    """Discard the pairs in which the record is older than the row.

    Returns the remaining pairs, and the rows whose match is uncertain.

    A row's timestamp may be up to `skew` seconds ahead of its record. This tolerance does not apply to a
    record written before `restarted_at`: if it is older than the row, it belongs to an earlier row. The
    exception is an infinite `skew`, which means that the times cannot be compared. Such a match is uncertain.

    `restarted_at` is the time at which a reset of the outbox's sequence was last detected, or 0.
    """
    proving, undecided = [], []
    for pair, (index, occurred) in enumerate(zip(matches.record_indexes, matches.occurred, strict=True)):
        written = _seconds(times[index])
        if written >= restarted_at:
            if occurred is not None and written + skew < occurred:
                undecided.append(matches.numbers[pair])
            else:
                proving.append(pair)
        elif occurred is None or (written < occurred and skew == inf):
            undecided.append(matches.numbers[pair])
        elif written >= occurred:
            proving.append(pair)

    return matches.only(proving), PositionSet.of(undecided)


def without_earlier(
    matches: Matches, times: Sequence[int], missing: PositionSet, judged_at: float
) -> Matches:
    """Drop the pairs in which the row is `missing` and the record is older than the row.

    Such a record belongs to an earlier row that has been deleted.
    """

    def is_earlier(pair: int) -> bool:
        occurred = matches.occurred[pair]
        if occurred is None or matches.numbers[pair] not in missing:
            return False
        return _seconds(times[matches.record_indexes[pair]]) < min(occurred, judged_at)

    return matches.only([pair for pair in range(len(matches.numbers)) if not is_earlier(pair)])


def one_row_each(matches: Matches, times: Sequence[int], unresolved: PositionSet) -> Matches:
    """Assign each record to a single row.

    Rows that have no record yet are preferred. Among those, the closest row before the record is chosen.
    """
    if len(set(matches.record_indexes)) == len(matches.record_indexes):
        return matches

    pairs: defaultdict[int, list[int]] = defaultdict(list)
    for pair, index in enumerate(matches.record_indexes):
        pairs[index].append(pair)
    taken: set[int] = set()

    def rank(pair: int) -> tuple[bool, bool, int]:
        number, occurred = matches.numbers[pair], matches.occurred[pair]
        lacks_record = number in unresolved and number not in taken
        precedes = occurred is not None and occurred <= _seconds(times[matches.record_indexes[pair]])
        # The nearest row wins: the last of those before the record, or else the first of those after it.
        return lacks_record, precedes, number if precedes else -number

    chosen = []
    for index in sorted(pairs):
        chosen.append(max(pairs[index], key=rank))
        taken.add(matches.numbers[chosen[-1]])
    return matches.only(chosen)
