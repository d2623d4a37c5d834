"""Topics that are older than their retention, and a checkpoint that must not be believed."""

from __future__ import annotations

import json
import shlex
from contextlib import closing
from dataclasses import replace
from typing import LiteralString

import pytest
from confluent_kafka import OFFSET_END, TopicPartition
from psycopg.types.json import Jsonb

from fixtures.relay import NewRelayed
from outbox_connectors.errors import Refused
from outbox_connectors.record import partition_of
from outbox_consumers import claim
from outbox_consumers.inbox import schema
from outbox_pipeline.auditing import audit
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance import prune
from outbox_pipeline.reconciliation import Outcome, Reconciler, delivery, stored_form
from outbox_pipeline.reconciliation.checkpoint import Checkpoint
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.reconciler import count_stored_missing
from outbox_pipeline.reconciliation.rows import open_session, read_state
from outbox_pipeline.recovery import missing_rows
from outbox_pipeline.servers.state import scope
from outbox_pipeline.watch.sources.reconciliation import ReconciliationSource
from support.erasing import on_purpose
from support.hand_published import HandPublished, adopted, missing
from support.kafka_admin import administrator
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS

KEYS = ("a", "d")  # of the partitions 0 and 1
FORGE: LiteralString = "UPDATE outbox_checkpoint SET version = gen_random_uuid(), state = "


@pytest.fixture
def by_hand(new_relayed: NewRelayed) -> HandPublished:
    return HandPublished(new_relayed(kafka={"defaults": {"partitions": 2}, "aggregates": {"order": {}}}))


def write(by_hand: HandPublished, key: str, age: str = "0", count: int = 2) -> list[str]:
    rows = by_hand.run(
        "INSERT INTO outbox SELECT gen_random_uuid(), 'order', %s, 'Placed', 1, '{}', now() - %s::interval"
        " FROM generate_series(1, %s) RETURNING id::text",
        *(key, age, count),
    )
    return [event_id for (event_id,) in rows]


def empty(by_hand: HandPublished, partition: int) -> None:
    admin = administrator(by_hand.definition.kafka.client)
    for future in admin.delete_records([TopicPartition(by_hand.topic(), partition, OFFSET_END)]).values():
        future.result(PATIENCE_SECONDS)


def pruned(by_hand: HandPublished, *, expired_too: bool = False) -> prune.PruneResult:
    outbox = replace(by_hand.definition.outbox, prune_expired=expired_too)
    with by_hand.relayed.site.admin() as conn:
        return prune.prune(
            Pipeline(conn, replace(by_hand.definition, captured=outbox)), prune.read_clock(conn)
        )


def audited(by_hand: HandPublished) -> audit.AuditReport:
    with by_hand.relayed.site.admin() as conn:
        return audit.audit(Pipeline(conn, by_hand.definition), settle_seconds=0)


def test_delivery_of_a_row_is_unknown_only_if_its_kafka_record_may_have_expired(
    by_hand: HandPublished,
) -> None:
    expired = write(by_hand, KEYS[0], "15 days")
    by_hand.publish()
    empty(by_hand, 0)
    lost = write(by_hand, KEYS[1], "15 days") + write(by_hand, KEYS[0], "1 hour") + write(by_hand, KEYS[1])
    assert (missing(by_hand.definition, Outcome.UNKNOWN), missing(by_hand.definition)) == (expired, lost)
    by_hand.decided()
    assert (by_hand.ids(Outcome.UNKNOWN), by_hand.ids(Outcome.MISSING)) == (expired, lost)
    with by_hand.relayed.site.admin() as conn:
        rows = missing_rows.find(Pipeline(conn, by_hand.definition), include_unknown=True)
    assert [str(row.id) for row in rows] == expired + lost


@pytest.mark.slow
def test_accepting_the_loss_of_unverifiable_events_covers_only_those_that_were_reported(
    by_hand: HandPublished, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delivery, "heartbeat_sender", lambda *_: by_hand.confirm)

    def write_unknown() -> list[str]:
        ids = write(by_hand, KEYS[0], "15 days")
        by_hand.publish()
        empty(by_hand, 0)
        return ids

    first = write_unknown()
    shown = scope.parse(by_hand.decided().unknown_scope)
    later = write_unknown()
    lost = write(by_hand, KEYS[1])  # no step has seen this loss
    with pytest.raises(Refused, match="2 events are known to be missing"):
        by_hand.write_off("late", scope=shown)
    by_hand.produce([("order", KEYS[1], event_id) for event_id in lost])
    assert by_hand.decided().unknown == 4
    with pytest.raises(Refused, match="losses have changed"):
        by_hand.write_off("asked", shown=missing_rows.WriteOff(2, tuple(first)))
    assert by_hand.write_off("late", scope=shown) == 2
    assert by_hand.ids(Outcome.UNKNOWN) == later
    assert missing(by_hand.definition, Outcome.WRITTEN_OFF) == first
    with pytest.raises(Refused, match="losses have changed"):
        by_hand.write_off("twice", scope=shown)


def test_accepting_the_loss_of_reported_events_does_not_cover_a_later_loss(by_hand: HandPublished) -> None:
    write(by_hand, KEYS[0])
    shown = scope.parse(by_hand.decided().missing_scope)
    with pytest.raises(Refused, match="losses have changed"):  # as if the rows had been restored
        by_hand.write_off("late", scope=shown)
    by_hand.run(on_purpose("DELETE FROM outbox"))
    later = write(by_hand, KEYS[0])
    by_hand.decided()
    assert by_hand.write_off("late", scope=shown) == 2
    status = by_hand.decided()
    assert (status.written_off, status.missing, status.missing_ids) == (2, 2, tuple(later))


def test_prune_deletes_rows_with_expired_kafka_records_only_when_configured(by_hand: HandPublished) -> None:
    for key in KEYS:
        write(by_hand, key, "15 days")
    by_hand.publish()
    by_hand.decided()
    empty(by_hand, 0)
    done = pruned(by_hand)
    assert (done.rows, done.unverified, done.expired) == (2, 2, 2)
    report = audited(by_hand)
    assert (report.outcome, report.written, report.unknown) == (0, 2, 0)
    with pytest.raises(Refused, match="the only evidence of delivery"):
        pruned(by_hand)
    assert pruned(by_hand, expired_too=True).rows == 2


def test_a_consumer_audit_includes_events_with_expired_kafka_records(by_hand: HandPublished) -> None:
    applied, unapplied = write(by_hand, KEYS[0], "15 days")
    by_hand.publish()
    by_hand.decided()
    empty(by_hand, 0)
    with by_hand.relayed.connect() as conn, conn.transaction():
        schema.apply(conn, schema.steps())
        claim(conn, "billing", [applied])

    inbox = from_file(by_hand.relayed.site.database.conninfo)
    done = by_hand.relayed.outboxctl("--json", "audit", "--settle", "0", "--inbox", inbox, "--type", "Placed")
    report = json.loads(done.stdout)
    assert (done.returncode, report["delivered"], report["applied"]) == (4, 2, 1)
    assert report["account"]["ids"]["too_old_to_tell"] == [unapplied]


@pytest.mark.parametrize(
    "forgery",
    ["jsonb_set(state, '{groups}', '[]')", """jsonb_set(state, '{groups,0,outcome}', '"written_off"')"""],
    ids=["delivered", "written off"],
)
def test_forged_verification_progress_cannot_make_prune_delete_undelivered_rows(
    by_hand: HandPublished, forgery: LiteralString
) -> None:
    lost = write(by_hand, KEYS[0], "30 days")
    by_hand.decided()
    by_hand.run(FORGE + forgery)
    assert by_hand.decided().missing == 0
    with pytest.raises(Refused, match="none of them is known to be delivered"):
        pruned(by_hand, expired_too=True)
    assert by_hand.decided().missing_ids == tuple(lost)


@pytest.mark.slow
def test_malformed_verification_progress_is_rebuilt_without_forgetting_accepted_losses(
    by_hand: HandPublished,
) -> None:
    write(by_hand, KEYS[0], "30 days")
    by_hand.decided()
    assert by_hand.write_off("not needed") == 2
    by_hand.run(FORGE + """state || '{"position": "x"}'""")
    with Reconciler(by_hand.definition) as reconciler:
        status = by_hand.decided(reconciler)
    assert status.started_over.endswith("was malformed: state.position is not valid")
    assert (status.missing, status.written_off) == (0, 2)
    assert pruned(by_hand).rows == 2


def test_saved_verification_progress_in_an_unknown_format_is_rejected_until_it_is_deleted(
    by_hand: HandPublished,
) -> None:
    write(by_hand, KEYS[0], "30 days")
    by_hand.publish()
    by_hand.decided()
    by_hand.run(FORGE + "%s", Jsonb({"format": 99}))
    with pytest.raises(Refused, match="outbox_checkpoint: it has format 99"):
        pruned(by_hand)
    with by_hand.relayed.connect() as conn, pytest.raises(Refused, match="it has format 99"):
        count_stored_missing(conn, by_hand.definition)

    with closing(ReconciliationSource(by_hand.definition)) as source:
        for _ in range(2):
            source.begin()
            assert "it has format 99" in source.await_result(PATIENCE_SECONDS).fault
        assert by_hand.run("SELECT state FROM outbox_checkpoint") == [({"format": 99},)]

        by_hand.run("DELETE FROM outbox_checkpoint")
        source.begin()
        assert not source.await_result(PATIENCE_SECONDS).fault


def test_delivery_verification_starts_over_when_a_kafka_record_it_has_read_has_changed(
    by_hand: HandPublished,
) -> None:
    """No broker is crashed here: the checkpoint is made to remember a record that Kafka does not have."""
    write(by_hand, KEYS[0])
    by_hand.publish()
    by_hand.decided()
    [(stored,)] = by_hand.run("SELECT state::text FROM outbox_checkpoint")
    assert stored_form.parse(stored).topics[by_hand.topic()].partitions[0].last_record
    path = ["topics", by_hand.topic(), "partitions", "0", "last_record", "checksum"]
    by_hand.run(FORGE + "jsonb_set(state, %s, '1')", path)
    write(by_hand, KEYS[0])
    by_hand.publish()
    with Reconciler(by_hand.definition) as reconciler:
        status = by_hand.decided(reconciler)
    assert (status.delivered, status.started_over) == (
        4,
        f"partition 0 of topic {by_hand.topic()} has lost records",
    )


def test_deleting_an_empty_topic_is_not_reported_as_event_loss(by_hand: HandPublished) -> None:
    by_hand.create_topic("retired")
    by_hand.write(3, aggregate_type="retired")
    by_hand.publish()
    by_hand.decided()
    by_hand.run(on_purpose("DELETE FROM outbox"))
    by_hand.trim("retired", OFFSET_END)
    by_hand.decided()
    by_hand.delete_topic("retired")
    assert by_hand.decided().groups == ()


@pytest.mark.slow
def test_republishing_does_not_resurrect_a_deleted_key_in_a_compacted_topic(by_hand: HandPublished) -> None:
    by_hand.create_topic("state", {"cleanup.policy": "compact,delete"})
    first, tombstone = by_hand.write(2, keys=1, aggregate_type="state")
    by_hand.run("UPDATE outbox SET occurred_at = now() - interval '30 days'")
    by_hand.publish()
    by_hand.trim("state", OFFSET_END)
    by_hand.decided()

    def published() -> list[str]:
        with by_hand.relayed.site.admin() as conn:
            rows = missing_rows.find(Pipeline(conn, by_hand.definition), include_unknown=True)
        return [str(row.id) for row in rows]

    assert published() == [first, tombstone]
    assert by_hand.write_off("not needed", ids=[tombstone]) == 1
    assert published() == []


def test_an_unfound_row_without_a_timestamp_is_missing_if_kafka_still_has_an_earlier_row(
    by_hand: HandPublished,
) -> None:
    definition = adopted(by_hand, "bigserial PRIMARY KEY")
    by_hand.run('ALTER TABLE "Events" DROP at')
    assert definition.outbox.columns is not None
    columns = replace(definition.outbox.columns, occurred_at="")
    definition = replace(definition, captured=replace(definition.outbox, columns=columns))
    keys = sorted(range(9), key=lambda key: partition_of(b"%d" % key, 2))
    insert = (
        """INSERT INTO "Events" VALUES (DEFAULT, 'order', %s) RETURNING kind, "100%% key"::text, "Id"::text"""
    )

    def written(*partitions: int) -> list[tuple[str, str, str]]:
        return [by_hand.run(insert, keys[-partition])[0] for partition in partitions]

    by_hand.produce(written(0, 1))
    empty(by_hand, 0)
    empty(by_hand, 1)
    by_hand.produce(written(0, 0))
    by_hand.run('DELETE FROM "Events" WHERE "Id" = 3')  # the oldest record that is left has no row
    written(0, 1)
    assert (missing(definition, Outcome.UNKNOWN), missing(definition)) == (["1", "2"], ["5", "6"])


@pytest.mark.slow
def test_audit_is_not_blocked_by_a_lock_on_the_table_of_saved_verification_progress(
    by_hand: HandPublished,
) -> None:
    lost = write(by_hand, KEYS[0])
    by_hand.decided()
    with by_hand.relayed.connect() as conn, conn.transaction(), by_hand.relayed.site.admin() as own:
        conn.execute("LOCK TABLE outbox_checkpoint")
        assert count_stored_missing(own, by_hand.definition) == 0
        assert audited(by_hand).missing_ids == lost


def test_missing_rows_are_found_even_when_a_row_position_is_ahead_of_the_sequence(
    by_hand: HandPublished,
) -> None:
    lost = write(by_hand, KEYS[0], "15 days")
    by_hand.publish(without=lost)
    assert by_hand.decided().missing == 2
    write(by_hand, KEYS[0])
    by_hand.run(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, occurred_at,"
        " position) OVERRIDING SYSTEM VALUE VALUES (gen_random_uuid(), 'order', %s, 'Placed', 1, now(), 999)",
        KEYS[1],
    )
    by_hand.publish()
    by_hand.trim("order", 1)
    with by_hand.relayed.site.admin() as conn:
        assert [str(row.id) for row in missing_rows.find(Pipeline(conn, by_hand.definition))] == lost


def test_reconciliation_suggests_a_working_fix_for_a_restarted_position_sequence(
    by_hand: HandPublished,
) -> None:
    write(by_hand, KEYS[0], count=5)
    by_hand.publish()
    by_hand.run(
        on_purpose("DELETE FROM outbox WHERE position < 5; ALTER TABLE outbox ALTER position RESTART")
    )
    lost = write(by_hand, KEYS[0])
    # What such a step leaves: it has started over, and has compared the new rows.
    with by_hand.relayed.connect() as conn:
        shape = open_session(conn, by_hand.definition, 100)
        numbering = list(read_state(conn, by_hand.definition, shape).numbering)
    stored = stored_form.document(
        Checkpoint(position=1, in_flight=PositionSet.of([1]), numbering=numbering, surplus=99)
    )
    by_hand.run("INSERT INTO outbox_checkpoint VALUES (true, gen_random_uuid(), %s)", Jsonb(stored))
    with Reconciler(by_hand.definition) as reconciler:
        [repair] = reconciler.step().repair
        with by_hand.relayed.connect() as conn:
            conn.execute(shlex.split(str(repair))[-1].encode())
        status = by_hand.decided(reconciler)
    assert (status.unavailable, status.delivered, status.missing_ids) == ("", 1, tuple(lost))
