"""Commands keep to the pipeline's own topics, and an audit to the events that a consumer handles."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from fixtures.consumer import Bench, RecordHeaders, create_topic, make_bench, running
from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from outbox_consumers import claim
from support.harness import Pipeline
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

IDS = {"uuid": "00000000-0000-4000-8000-00000000000{}", "bigint": "{}", "text": "event/{}"}
ONE_MORE_TRANSFORMATION = {
    "transforms": "outbox,tag",
    "transforms.tag.type": "org.apache.kafka.connect.transforms.InsertHeader",
    "transforms.tag.header": "service",
    "transforms.tag.value.literal": "orders",
}


class Shop:
    """An application's own outbox, published by the test, and a neighbour's topic `invoice`."""

    def __init__(self, pipeline: Pipeline, bench: Bench, id_type: str) -> None:
        self.pipeline, self.bench, self.id = pipeline, bench, IDS[id_type].format
        self.topic_of = pipeline.site.definition.kafka.topic_of
        bench.run(
            f"CREATE TABLE events (id {id_type} PRIMARY KEY, aggregate_type text, aggregate_id text,"
            " type text, payload jsonb, occurred_at timestamptz DEFAULT now() - interval '30 days')"
        )
        for kind in "payment", "invoice":
            create_topic(bench.server, self.topic_of(kind))

    def write(self, number: int, kind: str, event_type: str = "Placed", *, lost: bool = False) -> None:
        insert = "INSERT INTO events VALUES (%s, %s, 'k', %s) RETURNING id"
        self.bench.query(insert, self.id(number), kind, event_type)
        if not lost:
            self.publish(number, kind, event_type)

    def publish(self, number: int, kind: str, event_type: str = "Placed") -> None:
        headers: RecordHeaders = [("id", self.id(number)), ("eventType", event_type)]
        self.bench.producer.produce(self.topic_of(kind), b'{"n": 1}', b"k", headers=headers)
        self.bench.flush()

    def audit(self, *options: str) -> dict[str, Any]:
        answer = self.pipeline.run("--json", "audit", "--settle", "0", *options)
        assert answer.out, answer.err
        return answer.document() | {"code": answer.code}


@pytest.fixture
def shop(request: pytest.FixtureRequest, broker: Stack, new_site: NewSite, tmp_path: Path) -> Shop:
    site = new_site(broker, outbox={"table": "public.events", "columns": {"event_type": "type"}})
    bench = make_bench(broker, site.database, site.definition.kafka.topic_of("order"), 1)
    return Shop(Pipeline(site, tmp_path), bench, getattr(request, "param", "bigint"))


@pytest.mark.parametrize("shop", IDS, indirect=True)
def test_audit_reports_only_events_that_the_consumer_handles_as_waiting(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = shop.bench
    shop.write(1, "order")
    shop.write(2, "order", "Viewed")
    shop.write(3, "payment")
    shop.publish(4, "invoice")
    with running(bench.applying(record="debezium", topics=[bench.topic, shop.topic_of("invoice")])) as app:
        until(lambda: app.counters.processed == 2)
    monkeypatch.setitem(sys.modules, "audited", SimpleNamespace(app=app))
    found = shop.audit("--inbox", "audited:app")
    assert [found[name] for name in ("code", "applied", "unexpected")] == [4, 1, 0]
    assert found["account"]["reasons"] == {"applied": 1, "unknown_type": 1, "passed_over": 1}
    shop.write(5, "order")
    for inbox in ["audited:app"], [from_file(bench.dsn), "--topic", "^.*[.]order$", "--type", "Placed"]:
        found = shop.audit("--inbox", *inbox)
        assert (found["code"], found["account"]["ids"]["waiting"]) == (ExitCode.WARNING, [shop.id(5)])


def test_audit_looks_up_event_ids_in_the_given_inbox_scope_and_rejects_invalid_options(shop: Shop) -> None:
    shop.write(1, "order")
    inbox = ("--inbox", from_file(shop.bench.dsn))
    for scope in "shop", "":
        with shop.bench.database.connect() as conn, conn.transaction():
            claim(conn, f"of {scope}", ["1"], scope=scope)
        assert shop.audit(*inbox, "--consumer", f"of {scope}", "--id-scope", scope)["applied"] == 1
    assert shop.audit(*inbox)["account"]["ids"]["missing"] == ["1"]
    assert "handles none" in shop.pipeline.run("audit", *inbox, "--type", "Plaecd").err
    for wrong in (
        ("--type", "Placed"),
        (*inbox, "--topic", "^("),
        ("--inbox", "nowhere:app"),
        ("--inbox", "password=x"),
    ):
        answer = shop.pipeline.run("audit", *wrong)
        assert (answer.code, answer.err.count("\n")) == (ExitCode.USAGE, 1)


@pytest.mark.parametrize("config", [{}, ONE_MORE_TRANSFORMATION], ids=["plain", "transformed"])
def test_audit_reports_a_lost_event_even_if_an_unrelated_topic_has_the_same_id(
    shop: Shop, config: dict[str, str]
) -> None:
    shop.pipeline = shop.pipeline.changed(connect={"config": config})
    shop.write(1, "payment")
    shop.write(2, "order", lost=True)
    shop.publish(2, "invoice")
    found = shop.audit()
    assert (found["code"], found["missing"]) == (ExitCode.CRITICAL, ["2"])
    shop.pipeline.sql("SELECT pg_create_logical_replication_slot({slot}, 'pgoutput')")
    pruned = shop.pipeline.run("--json", "prune").document()
    assert (pruned["rows"], pruned["unverified"]) == (1, 1)
    assert shop.pipeline.sql("SELECT id FROM events") == [(2,)]


def test_tail_and_status_can_be_limited_to_the_topics_of_declared_aggregates(shop: Shop) -> None:
    shop.publish(1, "invoice")
    shop.write(2, "order")
    pipeline = shop.pipeline.changed(kafka={"only_aggregates": True})
    tailed = pipeline.run("--json", "tail", "--from-beginning", "--max=1", f"--timeout={PATIENCE_SECONDS}")
    assert json.loads(tailed.out)["id"] == "2"
    assert "invoice" not in tailed.err
    topics = until(lambda: pipeline.run("--json", "status").document()["topics"])
    assert [topic["name"] for topic in topics] == [shop.bench.topic]


@pytest.mark.parametrize("earlier_record", [True, False], ids=["still on Kafka", "expired"])
def test_audit_does_not_treat_an_event_with_a_reused_id_as_applied(shop: Shop, earlier_record: bool) -> None:
    """The inbox has the id from before RESTART IDENTITY, so the consumer has skipped the event."""
    with shop.bench.database.connect() as conn, conn.transaction():
        claim(conn, "billing", ["1"], scope=shop.topic_of("order"))
    if earlier_record:
        shop.bench.producer.produce(shop.topic_of("order"), b"{}", b"another key", headers=[("id", "1")])
    else:
        shop.bench.run("UPDATE inbox SET received_at = now() - interval '40 days'")
    shop.write(1, "order")
    found = shop.audit("--inbox", from_file(shop.bench.dsn))
    assert (found["delivered"], found["applied"], found["account"]["reasons"]) == (1, 0, {"id_reused": 1})
