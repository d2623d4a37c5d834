"""Tell the rows that were compared from rows that have taken their positions since. No I/O.

The checkpoint knows rows only by position, and `setval`, a restore or a writer can give a position to
another row. That row has a later transaction id (`xmin`), whatever else was deleted. So has a row that was
updated, or whose table was rewritten: such rows are compared again too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

STAMPS: Final = 32


@dataclass(frozen=True, slots=True)
class Stamp:
    """What was admitted above the position of the stamp before this one, up to `position`."""

    position: int
    xid: int  # every admitted row was written by a transaction below this one; 0 vouches for no row
    rows: int  # at most so many; it covers the time by which `added` has moved `xid`


def up_to(stamps: Sequence[Stamp], position: int) -> list[Stamp]:
    """Return the stamps of the rows up to `position`."""
    before = [one for one in stamps if one.position < position]
    return before + [replace(one, position=position) for one in stamps[len(before) :][:1]]


def added(stamps: Sequence[Stamp], first: int, new: Stamp) -> list[Stamp]:
    """Return the stamps after rows from position `first` on were admitted.

    If they become too many, the two that are closest in time are merged. The first one is left alone: it
    stands for all that `checked` has passed.
    """
    replaced = sum(one.rows for one in stamps if one.position >= first)
    found = [*up_to(stamps, first - 1), replace(new, rows=new.rows + replaced)]
    if len(found) > STAMPS:
        at = min(range(1, len(found) - 1), key=lambda one: found[one + 1].xid - found[one - 1].xid)
        found[at : at + 2] = [replace(found[at + 1], rows=found[at].rows + found[at + 1].rows)]
    return found


def overfull(stamps: Sequence[Stamp], counts: Sequence[int]) -> list[tuple[int, int]]:
    """Return the first and the last position of each stamp that has more rows than were admitted."""
    before = [0, *(one.position for one in stamps)]
    return [(before[at] + 1, one.position) for at, one in enumerate(stamps) if counts[at] > one.rows]


def checked(stamps: Sequence[Stamp], position: int, oldest: int, following: int) -> list[Stamp]:
    """Return the stamps after the rows up to `position` that they did not cover were put in flight again.

    When the search for these began, `oldest` was the oldest open transaction, and `following` the next one.
    An id beyond that is of another server.
    """
    done = [one for one in stamps if one.position <= position and not oldest < one.xid <= following]
    if not done:
        return list(stamps)
    merged = Stamp(done[-1].position, oldest, done[-1].position)  # it is not merged, so it needs no count
    return [merged, *(one for one in stamps if one.position > merged.position)]
