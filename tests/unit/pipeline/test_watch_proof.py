"""Which rows are looked for in Kafka, and what finding them or not means."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from uuid import UUID

import pytest

from outbox_pipeline.watch.proof.proof import (
    CERTAIN_SECONDS,
    ProofState,
    Searched,
    conclude,
    summary,
    wanted,
    watch_for,
)
from outbox_pipeline.watch.sources.recent import RecentEvent, RecentEvents, Visibility, read
from outbox_pipeline.watch.sources.relay_sample import RelaySample
from outbox_pipeline.watch.sources.sample import ArrivalProof, KafkaSample, PostgresSample, Slot
from support.watch_samples import KAFKA, NOW, PARTITION, POSTGRES, SERVER, SLOT, WAL

TOPIC = PARTITION[0]


def ident(number: int) -> bytes:
    return UUID(f"0190{number:04x}-0000-7000-8000-000000000000").bytes


def event(number: int, kind: str = "order", xid: int | None = None) -> RecentEvent:
    return RecentEvent(ident(number), kind, b"k", 1000 + number if xid is None else xid)


class Watch:
    """Looks at rows, with Kafka's offsets noted beside them; PostgreSQL answers before Kafka."""

    def __init__(self, *, exact: bool = True) -> None:
        self.state, self.at, self.exact = ProofState(), NOW, exact
        self.searched_for: set[bytes] = set()

    def look(
        self,
        *numbers: int,
        end: int = 100,
        confirmed: int = 0,
        found: tuple[int, ...] = (),
        seconds: float = 5.0,
        events: tuple[RecentEvent, ...] | None = None,
        slot: Slot | None = SLOT,
        complete: bool = True,
        dead: tuple[int, ...] = (),
        **server: Any,
    ) -> ArrivalProof:
        self.at += seconds
        rows = tuple(event(number) for number in sorted(numbers, reverse=True)) if events is None else events
        following = 1001 + max(numbers, default=0)
        recent = RecentEvents(self.at, int(self.at - NOW) * 1000, Visibility(following, following), rows)
        postgres: PostgresSample = replace(POSTGRES, recent=recent, server=replace(SERVER, **server))
        ids = tuple(str(UUID(bytes=ident(number))) for number in dead)
        postgres = replace(postgres, relay=RelaySample(dead_letter_ids=ids))
        kafka: KafkaSample = replace(KAFKA, ends={PARTITION: end}, ends_at=self.at + 0.5)
        self.state = watch_for(
            self.state,
            postgres,
            kafka,
            slot,
            at=self.at,
            topic_of=lambda kind: f"outbox.event.{kind}",
            exact=self.exact,
        )
        self.searched_for = {probe.id for probe in wanted(self.state)}
        hits = frozenset(ident(number) for number in found)
        rest = frozenset(self.searched_for) - hits if complete else frozenset()
        self.state = conclude(self.state, Searched(found=hits, complete=rest), confirmed, self.at)
        return summary(self.state, {TOPIC}, readable=True)

    def fault(self, confirmed: int = WAL) -> ArrivalProof:
        """Row 3 becomes visible behind noted offsets, is confirmed, and is not found."""
        self.look(1, found=(1,))
        self.look(1, 2, found=(2,))
        self.look(1, 2, 3, confirmed=0)
        self.look(1, 2, 3, confirmed=confirmed)
        return self.look(1, 2, 3, confirmed=confirmed)


def test_a_row_that_is_found_is_proof() -> None:
    watch = Watch()
    proof = watch.look(1, 2, found=(1, 2))
    assert (proof.proven, proof.proven_at, proof.pending, proof.missing) == (2, watch.at, 0, 0)
    assert proof.ordered


def test_a_row_that_the_slot_has_confirmed_and_no_topic_has_is_missing() -> None:
    proof = Watch().fault()
    assert (proof.missing, proof.missing_types) == (1, ("order",))
    assert proof.missing_since == NOW + 15


def test_nothing_is_missing_before_the_slot_has_confirmed_it() -> None:
    proof = Watch().fault(confirmed=14_999)  # the row was seen with a log end of 15,000
    assert (proof.missing, proof.pending) == (0, 1)
    assert proof.pending_since == NOW + 15


def test_one_absence_is_not_enough() -> None:
    watch = Watch()
    watch.look(1, found=(1,))
    watch.look(1, 2, found=(2,))
    assert watch.look(1, 2, 3, confirmed=WAL).missing == 0
    assert [probe.everywhere for probe in watch.state.pending] == [True]
    assert watch.look(1, 2, 3, confirmed=WAL, seconds=CERTAIN_SECONDS / 2).missing == 0
    assert watch.look(1, 2, 3, confirmed=WAL, found=(3,)).missing == 0


def test_a_search_that_did_not_reach_the_end_proves_no_absence() -> None:
    watch = Watch()
    watch.look(1, found=(1,))
    watch.look(1, 2, found=(2,))
    for _ in range(3):
        proof = watch.look(1, 2, 3, confirmed=WAL, complete=False)
    assert (proof.missing, proof.pending) == (0, 1)


def test_the_rows_of_the_first_look_may_have_arrived_long_ago() -> None:
    watch = Watch()
    for _ in range(4):
        proof = watch.look(1, 2, confirmed=WAL)
    assert (proof.missing, proof.pending, proof.proven_at) == (0, 0, None)


def test_rows_are_looked_for_from_offsets_that_were_noted_before_anybody_saw_them() -> None:
    watch = Watch()
    watch.look(1, end=100, found=(1,))
    watch.look(1, 2, end=200, found=(2,))
    watch.look(1, 2, 3, end=300)
    (probe,) = watch.state.pending
    assert probe.exact
    assert probe.start(0) == 100  # those of the second look were read after its snapshot


def test_a_row_that_an_open_transaction_had_written_before_is_left_out() -> None:
    """Whether the earlier snapshot saw it is not known: no snapshot lists subtransactions."""
    watch = Watch()
    watch.look(1, found=(1,))
    watch.look(1, 2, found=(2,))
    late = event(3, xid=1001)
    watch.look(1, 2, events=(late, event(2), event(1)))
    assert ident(3) not in watch.searched_for


def test_offsets_of_a_deleted_topic_are_forgotten() -> None:
    """Its successor soon passes them, and what lies before them would never be found."""
    watch = Watch()
    assert watch.fault().missing == 1
    watch.look(1, 2, 3, 4, confirmed=0)
    proof = watch.look(1, 2, 3, 4, confirmed=0, end=5)
    assert (proof.missing, proof.pending) == (1, 0)
    (probe,) = wanted(watch.state)
    assert (probe.id, probe.start(0)) == (ident(3), 0)


def test_a_row_that_was_set_aside_is_not_missing() -> None:
    watch = Watch()
    assert watch.fault().missing == 1
    proof = watch.look(1, 2, confirmed=WAL, dead=(3,))
    assert (proof.missing, proof.pending) == (0, 0)


def test_republished_rows_are_missing_no_more() -> None:
    watch = Watch()
    assert watch.fault().missing == 1
    proof = watch.look(1, 2, 3, confirmed=WAL, found=(3,))
    assert (proof.missing, proof.missed, proof.proven_at) == (0, 1, watch.at)


@pytest.mark.parametrize("server", [{"timeline": 2}, {"system_identifier": "other"}])
def test_another_history_forgets_everything(server: dict[str, Any]) -> None:
    watch = Watch()
    watch.fault()
    assert watch.look(1, 2, 3, confirmed=WAL, **server).missing == 0


def test_a_restart_forgets_rows_in_flight_and_keeps_what_is_missing() -> None:
    watch = Watch()
    watch.fault()
    watch.look(1, 2, 3, 4, confirmed=0, seconds=20)
    proof = watch.look(1, 2, 3, 4, confirmed=0, started_at=NOW)
    assert (proof.missing, proof.pending) == (1, 0)


def test_without_a_slot_nothing_is_looked_for() -> None:
    watch = Watch()
    proof = watch.look(1, slot=None)
    assert (proof.pending, watch.searched_for) == (0, set())
    watch.look(1, 2, slot=replace(SLOT, wal_status="lost"))
    assert watch.searched_for == set()


def test_records_of_another_connector_are_no_reason_for_an_alarm() -> None:
    watch = Watch(exact=False)
    assert watch.fault().missing == 0


def test_every_aggregate_type_is_looked_for_before_one_twice() -> None:
    rows = tuple(event(number, "payment" if number == 40 else "order") for number in range(40, 8, -1))
    watch = Watch()
    watch.look(40, events=rows)
    assert len(watch.searched_for) == 8
    assert ident(40) in watch.searched_for


def test_a_type_of_which_nothing_is_found_at_the_first_look_leaves_it_unproven() -> None:
    rows = (event(2, "payment"), event(1))
    watch = Watch()
    assert watch.look(1, 2, events=rows, found=(1,)).unfound_types == ("payment",)
    assert watch.look(1, 2, events=rows, confirmed=WAL).unfound_types == ("payment",)
    later = (event(3, "payment"), *rows)
    assert watch.look(1, 2, 3, events=later, found=(3,)).unfound_types == ()


def test_other_ids_are_in_no_order() -> None:
    other = RecentEvent(UUID("0190aaaa-0000-4000-8000-000000000000").bytes, "order", b"k", 1001)
    assert not Watch().look(1, events=(other,)).ordered
    assert not Watch().look(1, events=()).ordered


@pytest.mark.parametrize(
    ("text", "xid", "full_xid", "seen"),
    [
        ("100:110:103,105", 99, 99, True),
        ("100:110:103,105", 103, 103, False),
        ("100:110:103,105", 104, 104, True),
        ("100:100:", 99, 99, True),
        ("4294967390:4294967400:", 90, 4294967386, True),
        ("4294967300:4294967300:", 4294967290, 4294967290, True),
    ],
)
def test_a_snapshot_tells_what_it_saw(text: str, xid: int, full_xid: int, seen: bool) -> None:
    snapshot = Visibility.parse(text)
    assert snapshot.whole(xid) == full_xid
    assert snapshot.saw(full_xid) is seen


def test_ids_that_are_no_uuids_and_standbys_give_no_events() -> None:
    document = {"snapshot": "10:10:", "log_end": 5, "events": [["17", "order", "k", 9]]}
    assert read(document, 0.0) is None
    assert read({**document, "events": [], "log_end": None}, 0.0) is None
    good = read({**document, "events": [[str(UUID(int=7)), "order", "k", 9]]}, 0.0)
    assert good is not None
    assert good.events[0].xid == 9
