"""Who publishes an outbox, given its slot, the stored publisher and the state of its relay."""

from __future__ import annotations

import pytest

from outbox_pipeline.servers.state.publisher import Publisher, PublisherEvidence

CDC, RELAY = Publisher.CDC, Publisher.RELAY


@pytest.mark.parametrize(
    ("evidence", "current"),
    [
        (PublisherEvidence(has_slot=False, has_kafka=False), RELAY),
        (PublisherEvidence(has_slot=True, stored=RELAY, relay_set_up=True, relay_runs=True), CDC),
        (PublisherEvidence(has_slot=False, stored=CDC, relay_set_up=True, relay_runs=True), CDC),
        (PublisherEvidence(has_slot=False, stored=RELAY), RELAY),
        (PublisherEvidence(has_slot=False, relay_set_up=True, relay_runs=True), RELAY),
        (PublisherEvidence(has_slot=False), None),
    ],
)
def test_relay_or_debezium_is_detected_by_slot_then_stored_choice_then_running_workers(
    evidence: PublisherEvidence, current: Publisher | None
) -> None:
    assert evidence.current is current
    assert evidence.rows_wait_for_relay is (current is RELAY)


def test_outbox_rows_count_as_waiting_for_a_relay_that_is_set_up_but_has_never_run() -> None:
    evidence = PublisherEvidence(has_slot=False, relay_set_up=True)
    assert (evidence.current, evidence.rows_wait_for_relay) == (None, True)
