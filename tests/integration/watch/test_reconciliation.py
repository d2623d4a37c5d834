"""What a look knows about delivery when it may not compare, may not write or cannot reach Kafka."""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import replace

import psycopg
import pytest

from fixtures.relay import Relayed
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.reconciliation import ReconciliationStatus
from outbox_pipeline.watch.assessment import findings_of
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.past.gap_files import GapFiles
from outbox_pipeline.watch.run.gap_memory import GapMemory
from outbox_pipeline.watch.sources.reconciliation import ReconciliationSource
from outbox_pipeline.watch.sources.sampling import Sampler
from outbox_pipeline.watch.thresholds import Thresholds
from support.free_port import free_port
from support.hand_published import HandPublished
from support.waiting import PATIENCE_SECONDS, until
from support.watch_samples import history_of

pytestmark = pytest.mark.past_retention


def test_known_missing_events_are_still_reported_while_kafka_is_unreachable(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    lost = by_hand.write(3)
    by_hand.decided()
    by_hand.publish()

    nowhere = replace(by_hand.definition.kafka, client={"bootstrap.servers": f"127.0.0.1:{free_port()}"})
    with closing(ReconciliationSource(replace(by_hand.definition, destination=nowhere))) as source:
        source.begin()
        assert until(lambda: source.await_result(0.1).missing_ids, "the stored result") == tuple(lost)
        blind = source.await_result(PATIENCE_SECONDS)
    assert (blind.missing, blind.waiting_for.startswith("a server")) == (3, True)


def test_delivery_verification_works_with_a_read_only_role_without_saving_its_progress(
    relayed: Relayed,
) -> None:
    by_hand = HandPublished(relayed)
    by_hand.write(5)
    by_hand.publish()
    postgres = by_hand.definition.postgres
    admin = Secret(psycopg.conninfo.make_conninfo(postgres.admin.value, options="-c role=pg_read_all_data"))
    with closing(
        ReconciliationSource(replace(by_hand.definition, postgres=replace(postgres, admin=admin)))
    ) as source:
        source.settle(PATIENCE_SECONDS, send_heartbeats=True)
        status = source.await_result(PATIENCE_SECONDS)
    assert (status.delivered, status.in_flight, status.stored) == (5, 0, False)
    assert by_hand.run("SELECT * FROM outbox_checkpoint") == []


def test_a_missing_publication_is_recorded_as_data_loss_when_rows_cannot_be_verified(
    relayed: Relayed,
) -> None:
    by_hand = HandPublished(relayed)
    definition = by_hand.definition
    uncompared = ReconciliationStatus(unavailable="the rows are not kept")

    def causes() -> dict[str, str]:
        """Look as a new process does."""
        with Sampler.of(definition, only_postgres=True) as sampler:
            sample = replace(sampler.take(silence_seconds=PATIENCE_SECONDS), reconciliation=uncompared)
        facts = GapMemory(definition).record_gaps(facts_of(history_of([sample]), sample, Thresholds()))
        return {found.code: found.cause for found in findings_of(facts)}

    assert "publication_missing" in causes()
    with relayed.connect() as conn:
        conn.execute(f"CREATE PUBLICATION {definition.postgres.publication} FOR TABLE outbox".encode())
    repaired = causes()
    assert "publication_missing" not in repaired
    assert f"publication {definition.postgres.publication} was missing" in repaired["events_missing"]


def test_data_loss_is_recorded_in_a_local_file_if_the_table_for_losses_was_dropped(relayed: Relayed) -> None:
    definition = HandPublished(relayed).definition
    with Sampler.of(definition, only_postgres=True) as sampler:
        sample = sampler.take(silence_seconds=PATIENCE_SECONDS)
    sample = replace(sample, reconciliation=ReconciliationStatus(unavailable="the rows are not kept"))

    with relayed.connect() as conn:
        conn.execute("DROP TABLE outbox_gap")
    GapMemory(definition).record_gaps(facts_of(history_of([sample]), sample, Thresholds()))

    assert "publication_missing" in [gap.code for gap in GapFiles.of(os.environ, definition).read()]
