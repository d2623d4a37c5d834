"""When the demo kills which process."""

from __future__ import annotations

from demo_run.scenario import KILLS, RunProgress, Victim


def test_demo_kills_the_billing_consumer_twice_and_kafka_connect_once() -> None:
    victims = [victim for _, victim in KILLS]
    assert victims.count(Victim.BILLING) == 2
    assert victims.count(Victim.CONNECT) == 1
    assert [share for share, _ in KILLS] == sorted(share for share, _ in KILLS)


def test_demo_kills_a_process_once_enough_events_are_applied() -> None:
    progress = RunProgress(orders=1000, written=1000, applied=149)
    assert progress.due() is None
    progress.applied = 150
    assert progress.due() is Victim.BILLING
    progress.kills_done = 1
    assert progress.due() is None


def test_demo_does_not_finish_before_all_planned_kills() -> None:
    """A quick machine may have applied all before the last kill; the kill comes all the same."""
    before = RunProgress(orders=1000, written=1000, applied=1000, kills_done=2)
    assert (before.finished, before.due()) == (False, Victim.BILLING)
    after = RunProgress(orders=1000, written=1000, applied=1000, kills_done=3)
    assert (after.finished, after.due()) == (True, None)


def test_demo_does_not_finish_while_an_order_has_no_invoice() -> None:
    assert not RunProgress(orders=1000, written=1000, applied=999, kills_done=3).finished
