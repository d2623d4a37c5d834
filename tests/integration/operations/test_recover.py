"""`outboxctl recover`: whatever became of the slot, the gap is found by id and closed, in order."""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise
from typing import Any

import psycopg
import pytest

from fixtures.relay import Relayed
from outbox_connectors.errors import ExitCode, Refused
from outbox_connectors.record import EventFields
from outbox_pipeline import live_pipeline, outbox
from outbox_pipeline.auditing import audit
from outbox_pipeline.auditing.audit import AuditReport
from outbox_pipeline.connect.registration import is_working
from outbox_pipeline.recovery import missing_rows, recover
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topic_reader import arrival
from outbox_pipeline.servers.postgres import slot_events
from outbox_pipeline.servers.postgres.positions import UNFINISHED_OFFSET
from outbox_pipeline.switching import cutover
from support import past_retention
from support.erasing import DISABLE_TRIGGER, on_purpose
from support.harness import Pipeline
from support.lost_slot import lose_slot
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow


@pytest.fixture
def pipeline(own_pipeline: Pipeline) -> Pipeline:
    """A pipeline that delivers, and is past its retention."""
    applied = own_pipeline.run("apply", "--no-wait")
    assert applied.code == 0, applied.err
    past_retention.age(own_pipeline.site.definition, own_pipeline.site.database.conninfo)
    return own_pipeline


class Aggregates:
    """Writes numbered events of a few aggregates."""

    def __init__(self, pipeline: Pipeline) -> None:
        self.pipeline = pipeline
        self.number = 0
        self.ids: set[str] = set()

    def write(self, count: int, *, keep: bool = True) -> None:
        with psycopg.connect(self.pipeline.site.database.conninfo) as conn:
            for _ in range(count):
                self.number += 1
                made = outbox.add(
                    conn,
                    aggregate_type="order",
                    aggregate_id=f"k{self.number % 3}",
                    event_type="Counted",
                    payload={"n": self.number},
                    keep=keep,
                )
                self.ids.add(str(made))


def books(pipeline: Pipeline) -> AuditReport:
    with pipeline.site.admin() as conn:
        return audit.audit(
            live_pipeline.Pipeline(conn, pipeline.site.definition), settle_seconds=PATIENCE_SECONDS
        )


def stop(pipeline: Pipeline) -> None:
    name = pipeline.site.definition.connect.connector
    with pipeline.client() as client:
        client.stop(name)
        until(lambda: (status := client.status(name)) is not None and status.stopped, "it is stopped")
    until(lambda: not slot(pipeline)[0][0], "nobody reads the slot")


def slot(pipeline: Pipeline) -> list[tuple[bool, str]]:
    found: list[tuple[bool, str]] = pipeline.sql(
        "SELECT active, wal_status FROM pg_replication_slots WHERE slot_name = {slot}"
    )
    return found


def check(pipeline: Pipeline, written: Aggregates) -> None:
    """Every event is in the topic, once, and in the order of its aggregate."""
    path = pipeline.folder / "none.yaml"
    order: dict[str, list[int]] = defaultdict(list)
    ids = []
    for message in Relayed(pipeline.site, path).read():
        arrived = arrival(message)
        if arrived.header("event_type") == "Counted":
            ids.append(arrived.header("id"))
            value = (arrived.value or b"").decode()
            order[str(arrived.key)].append(int(value.partition(":")[2].strip(" }")))
    assert sorted(map(str, ids)) == sorted(written.ids)
    assert all(a < b for found in order.values() for a, b in pairwise(found))


def fail_on_a_colliding_type(pipeline: Pipeline, *, keep: bool = True) -> str:
    """Write a row whose topic collides with an existing one, and return its id once the task has failed."""
    pipeline.sql("ALTER TABLE outbox DROP CONSTRAINT dotted_type_is_in_kafka_aggregates")
    event: EventFields = {"aggregate_type": "a_b", "aggregate_id": "1", "event_type": "E"}
    with psycopg.connect(pipeline.site.database.conninfo) as conn:
        outbox.add(conn, {}, **event)
    kafka = pipeline.site.definition.kafka
    until(lambda: all(topics.inspect(kafka, [kafka.topic_of("a_b")]).values()), "the topic of a_b")
    event["aggregate_type"] = "a.b"
    with psycopg.connect(pipeline.site.database.conninfo) as conn:
        bad = outbox.add(conn, {}, **event, keep=keep)
    name = pipeline.site.definition.connect.connector
    with pipeline.client() as client:
        until(lambda: (status := client.status(name)) is not None and status.failed, "the task fails")
    return str(bad)


def test_recover_moves_a_row_that_crashes_the_connector_to_the_dead_letters(pipeline: Pipeline) -> None:
    written = Aggregates(pipeline)
    written.write(10)
    bad = fail_on_a_colliding_type(pipeline)
    written.write(20)
    done = pipeline.run("--json", "recover")
    assert done.code == ExitCode.WARNING, done.err
    [dead] = done.document()["dead_letters"]
    assert (dead["id"], "collides with topic" in dead["cause"]) == (bad, True)
    written.write(5)
    assert books(pipeline).missing == 0
    check(pipeline, written)
    assert "relay_dead_letters" in pipeline.run("--json", "status").out

    assert pipeline.run("dead-letters", "outbox", "retry", "--all").code == ExitCode.FAILED
    pipeline.sql("UPDATE outbox_dead_letter SET aggregate_type = 'a_b'")
    assert pipeline.run("dead-letters", "outbox", "retry", "--all").code == ExitCode.OK
    report = books(pipeline)
    assert (report.written, report.missing) == (37, 0)


def test_listing_the_events_in_a_replication_slot_fails_while_another_client_reads_it(
    pipeline: Pipeline,
) -> None:
    """`recover` and `switch` list them after the cutover, when another client may have taken the slot."""
    until(lambda: pipeline.sql("SELECT 1 FROM pg_replication_slots WHERE active AND slot_name = {slot}"))
    with pipeline.site.admin() as conn, pytest.raises(Refused, match="another client reads the slot"):
        slot_events.read_held_ids(conn, pipeline.site.definition)


def with_deleted_rows(pipeline: Pipeline) -> Pipeline:
    pipeline.sql(DISABLE_TRIGGER)
    return pipeline.changed(outbox={"rows": "deleted"})


def test_recover_refuses_to_skip_an_event_that_is_in_the_slot_but_has_no_outbox_row(
    pipeline: Pipeline,
) -> None:
    pipeline = with_deleted_rows(pipeline)
    bad = fail_on_a_colliding_type(pipeline, keep=False)
    refused = pipeline.run("recover")
    assert (refused.code, f"event {bad} is in the slot" in refused.err) == (ExitCode.REFUSED, True)

    # Nor is it skipped if the table has custom columns.
    names = ("id", "aggregate_type", "aggregate_id", "event_type", "payload", "occurred_at", "position")
    custom = pipeline.changed(outbox={"columns": {name: name for name in names}}).site.definition
    with pipeline.site.admin() as conn:
        assert cutover.why_slot_has_more(conn, custom)


def test_recover_refuses_to_skip_an_event_written_meanwhile_that_is_only_in_the_slot(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Once the cause is removed, the connector delivers that event."""
    pipeline = with_deleted_rows(pipeline)
    fail_on_a_colliding_type(pipeline)
    late, establish = Aggregates(pipeline), cutover.establish

    def write_first(*arguments: Any, **options: Any) -> int:
        late.write(1, keep=False)
        return establish(*arguments, **options)

    monkeypatch.setattr(cutover, "establish", write_first)
    refused = pipeline.run("recover")
    assert (refused.code, f"event {min(late.ids)} is in the slot" in refused.err) == (ExitCode.REFUSED, True)
    kafka = pipeline.site.definition.kafka
    with pipeline.client() as client:
        name = pipeline.site.definition.connect.connector
        routed = {"transforms.outbox.route.topic.replacement": kafka.topic_of("order")}
        client.put_config(name, {**(client.config(name) or {}), **routed})
    reader = Relayed(pipeline.site, pipeline.folder / "none.yaml")
    until(lambda: late.ids <= {arrival(message).header("id") for message in reader.read()}, "it arrives")


def test_a_rejected_recovery_of_one_shard_leaves_all_connectors_running(own_pipeline: Pipeline) -> None:
    """The first shard needs a repair too, and the second has been left by an interrupted recovery."""
    pipeline = own_pipeline.changed(postgres={"shards": 2}, outbox={"rows": "deleted"})
    assert pipeline.run("apply", "--no-wait").code == ExitCode.OK
    first, second = (shard.connect.connector for shard in pipeline.site.definition.shards)
    with pipeline.client() as client:

        def runs(name: str) -> bool:
            return (status := client.status(name)) is not None and is_working(status)

        until(lambda: runs(first) and runs(second), "both run")
        assert pipeline.run("connectors", "stop").code == ExitCode.OK
        client.set_offset(first, 2**60)
        client.set_offset(second, UNFINISHED_OFFSET)
        client.resume(first)
        until(lambda: runs(first), "the first one runs")
        with psycopg.connect(pipeline.site.database.conninfo) as conn:
            for key in range(20):
                outbox.add(conn, {}, aggregate_type="order", aggregate_id=key, event_type="E", keep=False)

        refused = pipeline.run("recover")
        assert (refused.code, "nothing was changed" in refused.err) == (ExitCode.REFUSED, True), refused.err
        until(lambda: runs(first) and runs(second), "both run again")
        stored = client.offsets(first)
        assert stored is not None
        assert stored.resume_at == 2**60


def test_recover_restores_all_events_after_slot_invalidation_even_if_interrupted(pipeline: Pipeline) -> None:
    """Lost by max_slot_wal_keep_size, in the way a checkpoint does it; interrupted once on the way."""
    written = Aggregates(pipeline)
    written.write(10)
    assert books(pipeline).missing == 0
    stop(pipeline)
    written.write(10)
    lose_slot(pipeline.site.database, pipeline.site.definition.postgres.slot)
    written.write(10)
    with pipeline.site.admin() as conn, pipeline.client() as client, pytest.MonkeyPatch.context() as patch:
        patch.setattr(missing_rows, "find", _interrupted)
        with pytest.raises(KeyboardInterrupt):
            recover.recover(live_pipeline.Pipeline(conn, pipeline.site.definition, print, lambda: client))
    written.write(10)
    with pipeline.site.admin() as conn, pipeline.client() as client:
        done = recover.recover(live_pipeline.Pipeline(conn, pipeline.site.definition, print, lambda: client))
    assert done.report is not None
    assert done.report.missing == 0
    assert done.report.written == 40

    written.write(5)
    assert books(pipeline).missing == 0
    check(pipeline, written)
    again = pipeline.run("--json", "recover", "--dry-run").document()
    assert (again["code"], again["broken"]) == ("resumes", False)
    assert pipeline.run("plan").code == 0

    with pipeline.site.database.connect() as conn:
        conn.execute(
            "UPDATE outbox SET occurred_at = occurred_at - interval '8 days' WHERE position <= %s",
            (past_retention.PAST_EVENTS + 30,),
        )
    pruned = pipeline.run("--json", "prune")
    assert pruned.code == ExitCode.OK, pruned.err
    assert pruned.document()["rows"] == 30


def test_recover_reports_a_slot_dropped_again_during_its_audit_and_can_be_rerun(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    def drop_slot() -> None:
        stop(pipeline)
        pipeline.sql("SELECT pg_drop_replication_slot({slot})")

    def audit_and_drop_slot(*arguments: Any, **options: Any) -> AuditReport:
        monkeypatch.undo()
        report = audit.audit(*arguments, **options)
        drop_slot()
        return report

    written = Aggregates(pipeline)
    drop_slot()
    written.write(10)
    plan = pipeline.run("--json", "recover", "--dry-run").document()
    assert (plan["code"], plan["broken"]) == ("slot_missing", True)
    assert slot(pipeline) == []

    monkeypatch.setattr(audit, "audit", audit_and_drop_slot)
    first = pipeline.run("recover")
    assert (first.code, "delivery stopped again" in first.out) == (ExitCode.CRITICAL, True), first

    written.write(10)
    done = pipeline.run("--json", "recover")
    assert done.code == ExitCode.OK, done.err
    found = done.document()
    assert found["published"] == 10
    assert (found["audit"]["written"], found["audit"]["missing"], found["audit"]["duplicated"]) == (20, [], 0)
    check(pipeline, written)


def _interrupted(*_: object, **__: object) -> int:
    raise KeyboardInterrupt


def test_recover_repairs_a_connector_offset_beyond_the_end_of_the_wal(pipeline: Pipeline) -> None:
    """As after the restore of an older copy, or a failover that lost the end of the log.

    Four events were published and are undone: their records stay, and are told.
    """
    written = Aggregates(pipeline)
    written.write(10)
    assert books(pipeline).missing == 0
    stop(pipeline)
    with pipeline.site.database.connect() as conn:
        conn.execute(on_purpose("DELETE FROM outbox WHERE position <= %s"), (past_retention.PAST_EVENTS + 4,))
    written.write(10)
    with pipeline.client() as client:
        client.set_offset(pipeline.site.definition.connect.connector, 2**60)
    assert pipeline.run("connectors", "resume").code == ExitCode.REFUSED
    done = pipeline.run("recover")
    assert done.code == ExitCode.OK, done.err
    assert "10 events published; written 16  delivered 16  missing 0" in done.out
    assert "unexpected 4" in done.out
    assert done.err.count("beyond the end of the log") == 1
    check(pipeline, written)
    assert pipeline.run("apply", "--no-wait").code == ExitCode.OK
    assert pipeline.run("plan").code == ExitCode.OK


def test_apply_does_not_restart_a_connector_that_would_skip_rows(pipeline: Pipeline) -> None:
    """Apply asks what resume and restart ask, before its first change."""
    Aggregates(pipeline).write(1)
    assert books(pipeline).missing == 0
    stop(pipeline)
    with pipeline.client() as client:
        name = pipeline.site.definition.connect.connector
        client.set_offset(name, 2**60)
        changed = {**(client.config(name) or {}), "poll.interval.ms": "250"}
        client.put_config(name, changed)
        client.resume(name)
        until(lambda: (status := client.status(name)) is not None and is_working(status), "it runs")
        refused = pipeline.run("apply", "--no-wait")
        assert refused.code == ExitCode.REFUSED, refused.err
        assert "beyond the end of the log" in refused.err
        assert "outboxctl recover" in refused.err
        assert client.config(name) == changed


def test_status_distinguishes_a_running_recovery_from_an_interrupted_one(pipeline: Pipeline) -> None:
    def status(verdict: str) -> dict[str, Any]:
        found = pipeline.run("--json", "status", "--no-history", "--interval", "0.2").document()
        return found if found["verdict"] == verdict else {}

    assert pipeline.run("connectors", "stop").code == 0
    until(lambda: pipeline.sql("SELECT 1 FROM pg_replication_slots WHERE NOT active AND slot_name = {slot}"))
    pipeline.sql("SELECT pg_drop_replication_slot({slot})")
    Aggregates(pipeline).write(1600)
    with pipeline.start("recover", "--rate", "1") as slow:
        try:
            assert slow.stderr is not None
            assert any("sent so far" in line for line in slow.stderr)
            running = until(lambda: status("recovery_running"))
        finally:
            slow.kill()
    assert running["severity"] == "critical"
    assert not {"offset_behind_slot", "connector_stopped"} & {one["code"] for one in running["findings"]}
    assert "a recovery has not finished" in until(lambda: status("offset_behind_slot"))["cause"]
    done = pipeline.run("recover")
    assert done.code == 0, done.err
    assert done.err.count("sent so far") == 1
    assert "{" not in done.err
