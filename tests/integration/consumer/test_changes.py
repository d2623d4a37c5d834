"""Follow docs/how-to/consume/change-events-and-consumers.md, and judge each change by the events' effects."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import partial
from pathlib import Path
from textwrap import dedent
from types import ModuleType
from typing import Any

import psycopg
import pytest

from fixtures.consumer import Bench, create_topic, new_program, running, write_effect
from outbox_connectors.definition_file import loading
from outbox_consumers import Consumer
from outbox_consumers.errors import RenamedConsumer
from outbox_pipeline import outbox
from outbox_pipeline.frameworks import ddl
from outbox_pipeline.testing import written
from support import pages
from support.kafka_tools import kafka_tools
from support.named_application import ApplicationCommands
from support.waiting import PATIENCE_SECONDS, until

PAGE = pages.read("how-to/consume/change-events-and-consumers")


def blocks(heading: str, language: str) -> list[pages.CodeBlock]:
    section = PAGE.split(f"## {heading}\n")[1].split("\n## ")[0]
    return [block for block in pages.blocks(section) if block.language == language]


@dataclass(frozen=True, slots=True)
class Service:
    """Runs the page's code on the topics and the database of a test."""

    bench: Bench

    def consumer(self, name: str, *types: str) -> Consumer:
        app = self.bench.app(name)
        for event_type in types:
            app.handler(event_type)(write_effect)
        return app

    def load(self, code: str, variable: str = "app", **given: object) -> Consumer:
        def consumer(name: str, *, kafka: None, dsn: None, topics: list[str], **settings: Any) -> Consumer:
            own = [self.bench.topic + topic.removeprefix("shop.event.order") for topic in topics]
            return self.bench.app(name, topics=own, **settings)

        names: dict[str, Any] = {"Consumer": consumer, "kafka": None, "dsn": None, **given}
        names |= dict.fromkeys(("write_invoice", "book_payment", "book_refund"), write_effect)
        names["send_confirmation"] = partial(write_effect, consumer="mail")
        exec(code, names)
        app: Consumer = names[variable]
        return app

    def send(self, *types: str) -> None:
        for partition in range(self.bench.partitions):
            for event_type in types:
                self.bench.send({"n": len(self.bench.sent)}, kind=event_type, partition=partition)
        self.bench.flush()

    def run(self, apps: Iterable[Consumer], *types: str) -> None:
        """Send events, and run consumers until each event that was ever sent has had its effect once."""
        self.send(*types)
        with ExitStack() as stack:
            for app in apps:
                stack.enter_context(running(app))
            until(lambda: len(set(self.bench.effects())) == len(self.bench.sent))
        self.bench.applied_once()


@pytest.fixture
def service(bench: Bench) -> Service:
    return Service(bench)


def name_application(monkeypatch: pytest.MonkeyPatch, module_name: str, app: Consumer) -> None:
    module = ModuleType(module_name)
    vars(module)["app"] = app
    monkeypatch.setitem(sys.modules, module_name, module)


def test_renaming_a_consumer_as_documented_applies_each_event_once(
    service: Service, on_app: ApplicationCommands
) -> None:
    service.run([service.consumer("billing", "OrderPlaced")], "OrderPlaced")

    new_program()
    invoicing = service.consumer("invoicing", "OrderPlaced")
    for line in blocks("Rename a consumer", "sh")[0].commands():
        service.send("OrderPlaced")
        on_app(invoicing, line)
    service.run([invoicing], "OrderPlaced")


def test_splitting_and_merging_consumers_as_documented_applies_each_event_once(
    service: Service, on_app: ApplicationCommands, monkeypatch: pytest.MonkeyPatch
) -> None:
    types = ("OrderPlaced", "OrderPaid")
    whole = service.consumer("billing", *types)
    service.run([whole], *types)

    billing, payments = (service.load(block.text) for block in blocks("Split a consumer", "python"))
    name_application(monkeypatch, "payments", payments)
    for line in blocks("Split a consumer", "sh")[0].commands():
        service.send(*types)
        on_app(billing, line)
    service.run([billing, payments], *types)
    assert service.bench.query("SELECT DISTINCT unknown_types FROM inbox_group") == [({},)]

    new_program()
    with pytest.raises(RenamedConsumer):
        whole.run()
    merged = service.load(blocks("Merge two consumers", "python")[0].text)
    on_app(merged, blocks("Merge two consumers", "sh")[0].commands()[0])
    service.run([merged], *types)

    move, undo = (block.commands()[0] for block in blocks("Move a handler or a topic", "sh"))
    new_program()
    on_app(merged, undo)
    service.run([billing, payments], *types)

    remaining = service.consumer("payments", "OrderRefunded")
    on_app(merged, move)
    service.run([merged, remaining], *types, "OrderRefunded")


@pytest.mark.parametrize("example", ["imported", "declared", "consume"])
def test_a_new_consumer_reads_old_events_unless_it_starts_at_latest(service: Service, example: str) -> None:
    service.run([service.consumer("billing", "OrderPlaced")], "OrderPlaced")
    imported, _, declared = (block.text for block in blocks("Add a consumer", "python"))
    (short,) = [code for code in pages.code("how-to/consume/consume", "python") if code.startswith("mail =")]
    code = {"imported": imported, "declared": declared, "consume": short}[example]
    if example == "declared":
        new_program()

    with running(service.load(code, "mail" if code is short else "app")):
        until(lambda: service.bench.query("SELECT 1 FROM inbox_group WHERE consumer = 'mail'"))
        service.send("OrderPlaced")
        expected = {3, 4, 5} if "latest" in code else {0, 1, 2, 3, 4, 5}
        until(lambda: expected <= set(service.bench.effects("mail")))
    assert sorted(service.bench.effects("mail")) == sorted(expected)


def test_moving_part_of_a_handler_to_a_new_consumer_does_not_repeat_old_events(
    service: Service, on_app: ApplicationCommands, monkeypatch: pytest.MonkeyPatch
) -> None:
    service.run([service.consumer("billing", "OrderPlaced")], "OrderPlaced")
    service.send("OrderPlaced")

    billing, mail = service.consumer("billing", "OrderPlaced"), service.bench.app("mail")
    mail.handler("OrderPlaced")(partial(write_effect, consumer="mail"))
    assert "up to 6 old events" in on_app(mail, "check billing:app")
    name_application(monkeypatch, "mail", mail)
    on_app(billing, blocks("Move part of a handler", "sh")[0].commands()[0])

    service.run([billing], "OrderPlaced")
    with running(mail):
        until(lambda: mail.counters.processed == 6)
    assert sorted(service.bench.effects("mail")) == [3, 4, 5, 6, 7, 8]


def test_renaming_an_event_type_as_documented_applies_each_event_once(service: Service) -> None:
    service.run([service.consumer("billing", "OrderPlaced")], "OrderPlaced")

    both = service.load(blocks("Rename an event type", "python")[0].text, app=service.consumer("billing"))
    service.run([both], "OrderPlaced", "OrderCreated")
    service.run([service.consumer("billing", "OrderCreated")], "OrderCreated")


def test_after_a_documented_field_rename_old_and_new_payloads_are_both_handled(service: Service) -> None:
    bench = service.bench
    consuming, writing = (dedent(block.text) for block in blocks("Rename a field", "python"))
    bench.run("CREATE TABLE invoice (order_id int, amount numeric)")
    names: dict[str, Any] = {"dataclass": dataclass, "Decimal": Decimal, "outbox": outbox, "app": bench.app()}
    names["write_invoice"] = lambda conn, *row: conn.execute("INSERT INTO invoice VALUES (%s, %s)", row)
    exec(compile(consuming, "the page", "exec", dont_inherit=True), names)

    with psycopg.connect(bench.dsn) as conn:
        conn.execute(ddl.outbox_script(loading.load(pages.ROOT / "connectors/outbox.yaml", {})).encode())
        old = {"order_id": 6, "total": "5.00"}
        outbox.add(conn, old, event_type="OrderPlaced", aggregate_type="order", aggregate_id=6)
        exec(writing, names | {"conn": conn})

        assert names["app"].test(written(conn), conn).errors == []
        assert conn.execute("TABLE invoice").fetchall() == [(6, Decimal("5.00")), (7, Decimal("9.90"))]

        rolled_back = bench.app("old")
        rolled_back.handler("OrderPlaced")(lambda conn, event: event.data.get("total"))
        result = rolled_back.test(written(conn), conn)
        assert (result.processed, result.parked) == (1, 1)


def test_topics_can_be_added_to_and_removed_from_a_consumer_as_documented(
    service: Service, on_app: ApplicationCommands, tmp_path: Path
) -> None:
    bench = service.bench
    orders_only = service.consumer("billing", "OrderPlaced")
    service.run([orders_only], "OrderPlaced")

    refunds = create_topic(bench.server, f"{bench.topic}shop.event.refund", bench.partitions)
    Service(replace(bench, topic=refunds)).send("RefundIssued")
    service.run([service.load(blocks("Add or drop a topic", "python")[0].text)], "OrderPlaced")

    on_app(orders_only, "check billing:app")
    service.run([orders_only], "OrderPlaced")

    kafka_tools(tmp_path, bench.server.name)
    (command,) = blocks("Add or drop a topic", "sh")[0].commands()
    servers, group = bench.server.kafka, f"{bench.topic}.billing"
    actual = {"localhost:9092": servers, "billing": group, "shop.event.refund": refunds}
    program, *arguments = (actual.get(word, word) for word in command.split())
    output = subprocess.check_output([tmp_path / program, *arguments], text=True, timeout=PATIENCE_SECONDS)
    assert output.count("Successful") == bench.partitions
