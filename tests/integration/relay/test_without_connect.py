"""`recover`, `audit` and `apply` work for a team that runs the relay and has no Kafka Connect."""

from __future__ import annotations

import shlex
from collections import defaultdict

import pytest

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.servers import time_limits
from support import pages
from support.harness import Pipeline
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(new_relayed: NewRelayed) -> Relayed:
    aggregates = {"order": {"config": {"max.message.bytes": 100_000}}, "invoice": {}}
    return new_relayed(2, kafka={"aggregates": aggregates}, connect={"url": "http://127.0.0.1:1"})


def with_orders(shop: Relayed, **topic: object) -> Pipeline:
    return Pipeline(shop.site, shop.path.parent).changed(kafka={"aggregates": {"order": topic}})


def lose_invoices(shop: Relayed) -> None:
    """Publish twenty events, and delete their topic."""
    shop.write(20, aggregate_type="invoice")
    if shop.started:
        shop.await_left(0)
    else:
        shop.carry()
    admin, topic = administrator(shop.definition.kafka.client), shop.definition.kafka.topic_of("invoice")
    admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)
    until(lambda: topic not in admin.list_topics(timeout=PATIENCE_SECONDS).topics, "the deletion")


def test_recover_republishes_lost_events_before_waiting_for_a_stopped_relay(
    shop: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "FIRST_LINE", 0.0)
    lose_invoices(shop)
    shop.write(1)
    *lost, waiting = shop.written

    before = shop.run("--json", "audit", "--settle", "0")
    assert (before.code, before.document()["missing"]) == (ExitCode.CRITICAL, lost)

    done = shop.run("recover", "--settle", "1")
    assert done.err.index("sent so far: 20") < done.err.index("waiting for the relay to publish 1 event")
    assert (done.code, "missing 0" in done.out, waiting in done.out) == (ExitCode.WARNING, True, False)
    assert "No relay is running" in done.err
    assert shop.ledger().missing == shop.left() == 1

    after = shop.run("--json", "audit", "--settle", "0")
    assert (after.code, after.document()["missing"], after.document()["waiting"]) == (ExitCode.WARNING, [], 1)
    assert shop.run("--json", "status").document()["verdict"] == "relay_not_running"
    assert "in flight" in shop.run("trace", waiting).out

    shop.carry()
    assert shop.run("recover").code == ExitCode.OK
    assert shop.ledger().clean


def test_recover_does_not_publish_a_row_blocked_by_a_dead_letter(shop: Relayed) -> None:
    with shop.connect() as conn, conn.transaction():
        too_large = {"text": "x" * 200_000}
        outbox.add(conn, aggregate_type="order", aggregate_id="k0", event_type="Large", payload=too_large)
    shop.write(1)
    lose_invoices(shop)

    done = shop.run("recover", "--settle", "0")
    assert (done.code, "missing 0" in done.out) == (ExitCode.WARNING, True)
    assert "Dead letters block 1 event" in done.err
    assert shop.ledger().missing == shop.left() == 1


def test_recover_refills_a_deleted_topic_and_leaves_pending_rows_to_the_relay(shop: Relayed) -> None:
    lose_invoices(shop)
    shop.write(5, aggregate_type="invoice")

    done = shop.run("--json", "recover", "--settle", "0").document()
    assert (done["published"], done["audit"]["missing"], done["audit"]["waiting"]) == (20, [], 5)
    shop.carry()
    assert shop.ledger().clean


def test_recover_restores_a_deleted_topic_while_the_relay_runs(shop: Relayed) -> None:
    shop.start()
    lose_invoices(shop)
    shop.write(20, aggregate_type="invoice")

    done = shop.run("recover", "--settle", str(PATIENCE_SECONDS))
    assert done.code == ExitCode.OK, done.err
    assert shop.ledger().missing == 0


def test_a_running_relay_uses_added_partitions_from_its_next_event(shop: Relayed) -> None:
    relay = shop.start()
    shop.write(97)
    shop.await_left(0)
    wider = with_orders(shop, partitions=5)
    for command in (("relay", "--init"), ("apply",)):
        blocked = wider.run(*command)
        assert (blocked.code, "outboxctl apply --add-partitions" in blocked.err) == (1, True)

    for line in pages.code("how-to/change/change-partitions", "sh")[1].splitlines():
        done = wider.run(*shlex.split(line, comments=True)[1:])
        assert done.code == (ExitCode.DIFFERENT if "exits 3" in line else ExitCode.OK), done.err

    earlier = {(record.partition(), record.offset()) for record in shop.read()}
    shop.write(97)
    shop.await_left(0)
    relay.terminate()
    assert relay.wait(PATIENCE_SECONDS) == ExitCode.OK
    shop.write(97)
    shop.carry()

    # An aggregate stays in order only if the running relay and the new one chose the same partition for it.
    partitions = defaultdict(set)
    for record in shop.read():
        if (record.partition(), record.offset()) not in earlier:
            partitions[record.key()].add(record.partition())
    assert {tuple(of_key) for of_key in partitions.values()} == {(number,) for number in range(5)}
    assert shop.ledger().missing == 0


def test_apply_is_not_suggested_to_relay_users_when_it_would_create_a_connector(shop: Relayed) -> None:
    blocked = with_orders(shop, partitions=5).run("relay", "--init")
    assert "apply" not in blocked.err
    assert f"--alter --topic {shop.definition.kafka.topic_of('order')} --partitions 5" in blocked.err

    findings = shop.run("--json", "doctor").document()["findings"]
    commands = [command for finding in findings for command in finding["next_step"]["commands"]]
    assert [command.split()[-1] for command in commands] == ["relay"]


def test_apply_for_a_relay_pipeline_updates_a_topic_and_creates_no_replication_slot(shop: Relayed) -> None:
    shop.carry()
    changed = with_orders(shop, config={"min.insync.replicas": 2})
    assert changed.run("apply", "--dry-run").code == ExitCode.DIFFERENT
    assert "0 created, 1 changed" in changed.run("apply").out
    assert changed.plan() == {}
    assert not changed.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = {slot}")
