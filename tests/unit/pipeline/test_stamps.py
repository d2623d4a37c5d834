"""Stamps never cover a row that came after the comparison of its position, unless their count shows it."""

from __future__ import annotations

from outbox_pipeline.reconciliation.stamps import STAMPS, Stamp, added, checked, overfull, up_to


def test_stamps_stay_few_and_evenly_spread() -> None:
    stamps: list[Stamp] = []
    for step in range(1, 5001):
        stamps = added(stamps, step * 10 - 9, Stamp(step * 10, step, 10))
    assert (len(stamps), stamps[0], stamps[-1].position) == (STAMPS, Stamp(10, 1, 10), 50_000)
    assert all(one.xid * 10 == one.position for one in stamps)
    assert sum(one.rows for one in stamps) == 50_000
    assert max(one.rows for one in stamps) <= 50_000 / 15


def test_a_late_row_moves_only_the_stamps_from_its_position_on() -> None:
    stamps = [Stamp(10, 1, 9), Stamp(20, 2, 9)]
    assert added(stamps, 15, Stamp(20, 7, 1)) == [Stamp(10, 1, 9), Stamp(14, 2, 9), Stamp(20, 7, 10)]
    assert up_to(stamps, 10) == stamps[:1]


def test_a_stamp_with_more_rows_than_were_admitted_is_doubted_as_a_whole() -> None:
    assert overfull([Stamp(10, 1, 9), Stamp(20, 2, 9)], [3, 10, 0]) == [(11, 20)]


def test_a_check_covers_nothing_of_a_transaction_that_was_open() -> None:
    stamps = [Stamp(10, 900, 9), Stamp(20, 2, 9), Stamp(30, 8, 9), Stamp(40, 12, 9)]
    assert checked(stamps, 30, 5, 9) == [Stamp(20, 5, 20), *stamps[2:]]
