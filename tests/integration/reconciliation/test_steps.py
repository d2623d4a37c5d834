"""The incremental reconciliation, against rows and records of which the test knows the truth."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import psycopg
import pytest
from confluent_kafka import Producer

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import Refused
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline import outbox
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.reconciliation import Outcome, Reconciler, compare, rounds
from outbox_pipeline.reconciliation.delivery import DELETABLE
from outbox_pipeline.reconciliation.status import Awaited
from outbox_pipeline.recovery import missing_rows
from support.erasing import DISABLE_TRIGGER
from support.hand_published import HandPublished
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until


@pytest.fixture
def by_hand(relayed: Relayed) -> HandPublished:
    return HandPublished(relayed)


def deletable(by_hand: HandPublished) -> set[str]:
    with compare(by_hand.definition, final=True) as found:
        return {str(row.id) for batch in found.rows(*DELETABLE) for row in batch}


def test_verification_reports_an_unpublished_row_first_as_in_flight_and_then_as_missing(
    by_hand: HandPublished,
) -> None:
    ids = by_hand.write(200)
    lost = [ids[17], ids[150]]
    by_hand.publish(without=lost)
    # Neither another key nor another topic proves anything.
    by_hand.create_topic("payment")
    by_hand.write(1, aggregate_type="payment")
    by_hand.publish()
    by_hand.produce([("order", "other", lost[0]), ("payment", "k3", lost[0]), ("order", "k3", "no id")])
    with Reconciler(by_hand.definition) as reconciler:
        until(lambda: reconciler.step().delivered == 199, "the published rows")
        early = reconciler.step(PATIENCE_SECONDS)
    assert (early.in_flight, early.missing, early.compared_until, early.awaited) == (
        2,
        0,
        None,
        Awaited.PUBLISHER,
    )

    status = by_hand.decided()
    assert (status.delivered, status.missing_ids, status.stored) == (199, tuple(lost), True)
    assert deletable(by_hand) == by_hand.sent - set(lost)

    by_hand.produce([("order", "k3", lost[0])])
    assert by_hand.decided().missing_ids == (lost[1],)
    with pytest.raises(Refused, match="is not missing"):
        by_hand.write_off("not needed", ids=[ids[0]])
    assert by_hand.write_off("not needed", dry_run=True) == by_hand.write_off("not needed") == 1
    status = by_hand.decided()
    assert (status.delivered, status.missing, status.written_off) == (200, 0, 1)
    assert deletable(by_hand) == by_hand.sent
    with compare(by_hand.definition, final=True) as found:
        counts = (found.written, found.status.delivered, found.status.written_off)
    assert counts == (201, 200, 1)


def test_reconciliation_waits_for_open_transactions_and_ignores_rolled_back_rows(
    by_hand: HandPublished,
) -> None:
    relayed = by_hand.relayed
    with relayed.connect() as slow, Reconciler(by_hand.definition) as reconciler:
        by_hand.decided(reconciler)
        with slow.transaction(force_rollback=True):
            outbox.add_many(slow, relayed.events(["gone"]))
        with slow.transaction():
            early, lost = relayed.events(["early", "lost"])
            outbox.add_many(slow, [early, lost])
            # A synchronous standby delays the moment at which a row is visible, but not its record.
            by_hand.produce([("order", "early", str(early.id))])
            by_hand.write(10)
            by_hand.publish()
            for _ in range(3):
                status = reconciler.step()
                by_hand.confirm()
            assert (status.missing, status.position, status.awaited) == (0, 0, Awaited.OPEN_TRANSACTION)
        status = by_hand.decided(reconciler)
    assert (status.delivered, status.missing_ids, status.unavailable) == (11, (str(lost.id),), "")


@pytest.mark.slow
def test_two_concurrent_delivery_verifiers_count_each_outbox_row_once(
    by_hand: HandPublished, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "WINDOW", 64)
    lost = []
    with Reconciler(by_hand.definition) as one, Reconciler(by_hand.definition) as other:
        for _ in range(4):
            lost.append(by_hand.write(200)[5])
            by_hand.run("SELECT setval('outbox_position_seq', nextval('outbox_position_seq') + 10000000000)")
            by_hand.publish(without=lost)
            one.step(0)
            other.step(0)
        assert by_hand.decided(one).delivered == by_hand.decided(other).delivered == 796
    assert by_hand.ids(Outcome.MISSING) == lost


@pytest.mark.slow
def test_reconciliation_checks_each_shard_against_its_own_slot(by_hand: HandPublished) -> None:
    sharded = by_hand.definition.with_shards(2)
    by_hand.run("SELECT pg_drop_replication_slot(%s)", sharded.postgres.slot)
    for shard in sharded.shards:
        by_hand.run("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", shard.postgres.slot)
    by_hand.write(50)
    [(first,)] = by_hand.run(
        "SELECT count(*) FROM outbox WHERE (hashtext(aggregate_id) & 2147483647) % 2 = 0"
    )
    with Reconciler(sharded) as reconciler:
        reconciler.step(PATIENCE_SECONDS)
        by_hand.confirm(sharded.shards[:1])
        status = reconciler.step(PATIENCE_SECONDS)
        assert (status.missing, status.in_flight) == (first, 50 - first)
        by_hand.run("SELECT pg_drop_replication_slot(%s)", sharded.shards[1].postgres.slot)
        with by_hand.relayed.connect() as conn, Pipeline(conn, sharded).hold_lock():
            assert reconciler.step(PATIENCE_SECONDS).missing == first
        until(lambda: reconciler.step().missing == 50, "the rows of the shard without a slot")


@pytest.mark.slow
def test_reconciliation_distinguishes_expired_from_missing_records_per_topic(by_hand: HandPublished) -> None:
    by_hand.create_topic("log")
    expired = by_hand.write(10, aggregate_type="log")
    lost = by_hand.write(3)
    by_hand.write(5, aggregate_type="log")
    by_hand.run("UPDATE outbox SET occurred_at = occurred_at - interval '30 days'")
    by_hand.publish(without=lost)
    lost += by_hand.write(2, aggregate_type="log")
    by_hand.publish(without=lost)
    by_hand.trim("log", 10)
    assert by_hand.decided().delivered == 5
    assert (by_hand.ids(Outcome.UNKNOWN), by_hand.ids(Outcome.MISSING)) == (expired, lost)
    assert len(deletable(by_hand)) == 5
    by_hand.trim("log", 15)
    by_hand.write(1, aggregate_type="log")  # the checkpoint knows that its record was not among those
    with compare(by_hand.definition, final=True) as found:
        assert (found.status.delivered, found.status.unknown, found.status.missing) == (5, 10, 6)


@pytest.mark.slow
def test_a_row_is_not_reported_missing_if_a_compacted_topic_has_a_later_record_of_its_key(
    by_hand: HandPublished,
) -> None:
    by_hand.create_topic("state", {"cleanup.policy": "compact"})
    ids = by_hand.write(4, keys=2, aggregate_type="state")
    by_hand.publish(without=[ids[0], ids[3]])
    by_hand.decided()
    assert (by_hand.ids(Outcome.SUPERSEDED), by_hand.ids(Outcome.MISSING)) == ([ids[0]], [ids[3]])
    by_hand.write(2, keys=2, aggregate_type="state")
    by_hand.publish()
    assert (by_hand.decided().missing, by_hand.ids(Outcome.SUPERSEDED)) == (0, [ids[0], ids[3]])

    deleted = by_hand.write(2, keys=1, aggregate_type="state")
    by_hand.run(
        "UPDATE outbox SET payload = NULL, occurred_at = now() - '2 days'::interval WHERE id = %s", deleted[1]
    )
    assert (by_hand.decided().missing, by_hand.ids(Outcome.UNKNOWN)) == (0, deleted)


@pytest.mark.slow
def test_deleting_a_topic_marks_only_its_events_as_missing(by_hand: HandPublished) -> None:
    by_hand.create_topic("small")
    by_hand.write(20)
    small = by_hand.write(3, aggregate_type="small")
    by_hand.publish()
    with Reconciler(by_hand.definition) as reconciler:
        assert by_hand.decided(reconciler).delivered == 23
        by_hand.delete_topic("small")
        by_hand.create_topic("small")
        by_hand.write(5, aggregate_type="small")
        by_hand.publish()
        status = by_hand.decided(reconciler)
        assert (status.delivered, status.missing_ids) == (25, tuple(small))
        assert "was deleted" in status.groups[0].why
        by_hand.sent -= set(small)
        by_hand.publish()
        assert by_hand.decided(reconciler).delivered == 28


@pytest.mark.slow
def test_records_of_aborted_or_open_kafka_transactions_do_not_count_as_delivered(
    by_hand: HandPublished,
) -> None:
    by_hand.create_topic("once")
    aborted, committed = by_hand.write(2, keys=1, aggregate_type="once")
    producer = Producer({**by_hand.definition.kafka.client, "transactional.id": by_hand.topic("once")})
    producer.init_transactions(PATIENCE_SECONDS)

    def begin_with(event_id: str) -> None:
        headers: Any = [("id", event_id.encode())]
        producer.begin_transaction()
        producer.produce(by_hand.topic("once"), b"{}", "k0", headers=headers)
        producer.flush(PATIENCE_SECONDS)

    begin_with(aborted)
    producer.abort_transaction(PATIENCE_SECONDS)
    begin_with(committed)
    with compare(by_hand.definition, final=True) as found:
        assert (found.status.in_flight, found.status.missing) == (2, 0)
    producer.commit_transaction(PATIENCE_SECONDS)
    status = by_hand.decided()
    assert (status.delivered, status.missing_ids) == (1, (aborted,))


@pytest.mark.slow
def test_new_rows_are_not_treated_as_delivered_after_a_restore_or_sequence_reset(
    by_hand: HandPublished,
) -> None:
    by_hand.write(10)
    by_hand.publish()
    with Reconciler(by_hand.definition) as reconciler:
        by_hand.decided(reconciler)
        by_hand.run("CREATE TABLE backup AS SELECT * FROM outbox_checkpoint")
        by_hand.write(10)
        by_hand.publish()
        by_hand.decided(reconciler)
        by_hand.run(
            "SET LOCAL outbox.allow_delete = on;"
            "DELETE FROM outbox WHERE position > 10; SELECT setval('outbox_position_seq', 10);"
            "DELETE FROM outbox_checkpoint; INSERT INTO outbox_checkpoint SELECT * FROM backup"
        )
        assert by_hand.write(15) == [str(row.id) for row in _missing(by_hand, reconciler)]
        by_hand.run("TRUNCATE outbox RESTART IDENTITY")
        assert by_hand.write(30) == [str(row.id) for row in _missing(by_hand, reconciler)]
        assert reconciler.status().missing == 45
        by_hand.run("SELECT setval('outbox_position_seq', 1)")
        assert "beyond the current value" in reconciler.step().unavailable


@pytest.mark.slow
@pytest.mark.parametrize("position", [3, 6], ids=["of another row", "of a rollback"])
def test_a_row_inserted_among_already_verified_rows_is_not_treated_as_delivered(
    by_hand: HandPublished, position: int
) -> None:
    by_hand.write(5)
    with by_hand.relayed.connect() as conn, conn.transaction(force_rollback=True):
        outbox.add_many(conn, by_hand.relayed.events(["gone"]))
    by_hand.publish()
    with Reconciler(by_hand.definition) as reconciler:
        by_hand.decided(reconciler)
        [(late,)] = by_hand.run(
            "INSERT INTO outbox OVERRIDING SYSTEM VALUE"
            " VALUES (gen_random_uuid(), 'order', 'k2', 'Late', 1, '{}', now(), %s) RETURNING id::text",
            position,
        )
        until(lambda: reconciler.step().started_over, "the statistics of the row")
        status = by_hand.decided(reconciler)
        assert (status.unknown, status.missing) == ((1, 0) if position == 3 else (0, 1))
    with compare(by_hand.definition, final=True) as found:
        assert (found.written, found.status.missing_ids) == (6, (late,))


def _missing(by_hand: HandPublished, reconciler: Reconciler) -> list[Any]:
    by_hand.decided(reconciler)
    return [row for batch in reconciler.rows(Outcome.MISSING) for row in batch]


@pytest.mark.slow
def test_delivery_verification_with_a_read_only_role_works_but_saves_no_progress(
    by_hand: HandPublished,
) -> None:
    lost = by_hand.write(3)
    admin = by_hand.definition.postgres.admin.value

    def as_role(role: str) -> Reconciler:
        conninfo = Secret(psycopg.conninfo.make_conninfo(admin, options=f"-c role={role}"))
        postgres = replace(by_hand.definition.postgres, admin=conninfo)
        return Reconciler(replace(by_hand.definition, postgres=postgres))

    with as_role("pg_monitor") as blind:
        assert "is not allowed to read table public.outbox" in blind.step().fault
    with as_role("pg_read_all_data") as reader:
        status = by_hand.decided(reader)
        assert (status.missing_ids, status.stored) == (tuple(lost), False)
        with pytest.raises(Refused, match="cannot store"):
            reader.write_off("no", reader.read_losses(Outcome.MISSING))
    assert by_hand.run("SELECT * FROM outbox_checkpoint") == []
    by_hand.run("ALTER TABLE outbox ENABLE ROW LEVEL SECURITY")
    with as_role("pg_read_all_data") as reader:
        assert "BYPASSRLS" in reader.step().remedy
        assert reader.status().fault


def test_reconciliation_still_runs_when_the_delete_trigger_is_disabled(by_hand: HandPublished) -> None:
    by_hand.run(DISABLE_TRIGGER)
    by_hand.write(3)
    by_hand.publish()
    status = by_hand.decided()
    assert (status.delivered, status.rows_kept, status.kept_since) == (3, False, None)
    assert "trigger keep_rows of table public.outbox is disabled" in status.fault

    by_hand.run("ALTER TABLE outbox ENABLE TRIGGER keep_rows")
    enabled = by_hand.decided()
    assert (enabled.fault, enabled.had_rows_at(status.at), enabled.had_rows_at(enabled.at)) == (
        "",
        False,
        True,
    )


@pytest.mark.slow
@pytest.mark.parametrize("rows", ["kept", "deleted"])
def test_reconciliation_confirms_relay_deliveries_and_detects_a_deleted_topic(
    new_relayed: NewRelayed, rows: str
) -> None:
    relayed = new_relayed(outbox={"rows": rows})
    relayed.write(50)
    with Reconciler(relayed.definition) as reconciler:
        until(lambda: reconciler.step().in_flight == 50, "the rows")
        relayed.carry()
        status = reconciler.step(PATIENCE_SECONDS, wait=True)
        assert (status.delivered, status.in_flight, status.missing) == (50, 0, 0)
        assert status.by_batch_numbers == (rows == "deleted")
        admin = administrator(relayed.definition.kafka.client)
        topic = relayed.definition.kafka.topic_of("order")
        admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)
        until(lambda: reconciler.step().groups, "the loss of the topic")
        status = reconciler.step()
        assert (status.missing, status.unknown >= 50) == ((50, False) if rows == "kept" else (0, True))
        with relayed.site.admin() as conn:
            pipeline = Pipeline(conn, relayed.definition)
            assert missing_rows.write_off(pipeline, "the consumers had read it").events >= 50
        status = reconciler.step()
        assert (status.missing, status.unknown) == (0, 0)
