"""An event without its effect is never green, and the printed step makes it so."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from fixtures.consumer import Bench, create_topic, make_bench, new_program, running, write_effect
from fixtures.provision import NewSite
from fixtures.stack import Database, Stack
from fixtures.webhooks import REFERENCE, SECRET
from outbox_connectors.definition import Kafka
from outbox_consumers import Consumer, DurableInbox, Event, Policies, Reject
from outbox_consumers.application.account import sees_all_entries
from outbox_consumers.inbox import job_tables, row_security, schema
from outbox_consumers.webhooks import Endpoints, Webhooks, webhook_tables
from support import group_offsets, served_metrics
from support.kept_sessions import query
from support.named_application import ApplicationCommands
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

SKIPPING = Policies(unknown="skip")


@dataclass
class Shop:
    """An outbox whose rows the test publishes, and the commands on it."""

    definition_file: Path
    bench: Bench
    on_app: ApplicationCommands

    def topic_of(self, aggregate_type: str) -> str:
        return self.bench.topic.removesuffix("order") + aggregate_type

    def write(self, *event_types: str, aggregate_type: str = "order") -> None:
        bench = replace(self.bench, topic=self.topic_of(aggregate_type))
        for event_type in event_types:
            event_id = bench.send({"n": len(bench.sent)}, kind=event_type)
            insert = "INSERT INTO events VALUES (%s, %s, 'k', %s) RETURNING id"
            bench.query(insert, event_id, aggregate_type, event_type)
        bench.flush()

    def audit(self, app: object, code: int, inbox: str = "billing:app") -> str:
        return self.on_app(app, f"-f {self.definition_file} audit --settle 0 --inbox {inbox}", code)

    def status(self, code: int) -> str:
        return self.on_app(None, f"inbox status --dsn {from_file(self.bench.dsn)}", code)

    def follow(self, app: object, report: str) -> None:
        (command,) = re.findall(r"^ +run: (.*)", report, re.MULTILINE)
        self.on_app(app, re.sub(r'"\$\{APP:.*?\}"', "billing:app", command))


@pytest.fixture
def shop(broker: Stack, new_site: NewSite, tmp_path: Path, on_app: ApplicationCommands) -> Shop:
    on_app.monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    site = new_site(broker, outbox={"table": "public.events", "columns": {"event_type": "type"}})
    bench = make_bench(broker, site.database, site.definition.kafka.topic_of("order"), 1)
    bench.run(
        "CREATE TABLE events (id uuid PRIMARY KEY, aggregate_type text, aggregate_id text, type text,"
        " payload jsonb, occurred_at timestamptz DEFAULT now())"
    )
    definition_file = tmp_path / "outbox.yaml"
    definition_file.write_text(json.dumps(site.document))
    return Shop(definition_file, bench, on_app)


def gauge(app: Consumer | DurableInbox, name: str) -> list[float]:
    return served_metrics.values(app, name)


def reject(conn: Any, event: Event) -> None:
    raise Reject("a bug")


@pytest.mark.core
def test_audit_and_status_report_dead_letters_until_they_are_retried(shop: Shop) -> None:
    shop.write(*["Placed"] * 7)
    faulty = shop.bench.app()
    faulty.handler("Placed")(reject)
    with running(faulty):
        until(lambda: faulty.counters.dead_letters == 7)

    report = shop.audit(faulty, 4)
    assert (
        "applied 0  passed over 0  unknown type 0  waiting 0  dead letter 7  discarded 0  missing 0" in report
    )
    assert f"dead letter {shop.bench.sent[0]}" in report
    assert "password=" not in report
    assert re.search(
        r"dead_letter: consumer billing has 7 unprocessed events\b.*\s.*The oldest", shop.status(4)
    )

    assert "inbox rename billing:app --from" in shop.audit(shop.bench.applying("invoicing"), 4)

    app = shop.bench.applying()
    assert gauge(app, "outbox_consumer_dead_letters") == []
    with running(app):
        assert until(lambda: gauge(app, "outbox_consumer_dead_letters")) == [7]
        shop.follow(app, shop.status(4))
        until(lambda: app.counters.processed == 7 and gauge(app, "outbox_consumer_dead_letters") == [0])
    assert "applied 7" in shop.audit(app, 0)
    assert "warning" not in shop.status(0)
    shop.bench.applied_once()


def test_audit_returns_as_soon_as_the_last_job_is_done(shop: Shop) -> None:
    shop.write("Placed")
    kafka = {"bootstrap.servers": shop.bench.server.kafka, "group.id": shop.bench.topic}
    durable = DurableInbox("billing", dsn=shop.bench.dsn, kafka=kafka, topics=[shop.bench.topic])
    durable.handler("Placed")(lambda conn, event: time.sleep(2) or write_effect(conn, event))
    shop.on_app(durable, "inbox init billing:app")

    async def audit_while_running() -> str:
        async with durable.running():
            line = f"-f {shop.definition_file} audit --inbox billing:app --settle 3600"
            return await asyncio.to_thread(shop.on_app, durable, line)

    assert "applied 1" in asyncio.run(audit_while_running())


def handling(shop: Shop, name: str, *types: str, **settings: Any) -> Consumer:
    """Return a program's only consumer. It ignores Placed and Paid unless it handles them."""
    new_program()
    app = shop.bench.app(name, **settings)
    for event_type in types:
        app.handler(event_type)(write_effect)
    app.ignore(*{"Placed", "Paid"}.difference(types))
    return app


def consume(app: Consumer, events: int) -> Consumer:
    with running(app):
        until(lambda: app.counters.processed == events)
    return app


@pytest.mark.core
def test_audit_does_not_report_events_as_missing_if_they_predate_their_handler(shop: Shop) -> None:
    inboxes = ("billing:app", from_file(shop.bench.dsn))
    shop.write("Paid", "Paid", "Placed")
    consume(handling(shop, "billing", "Placed"), 1)

    shop.write("Paid")
    app = handling(shop, "billing", "Placed", "Paid")
    assert "applied 1  passed over 2  unknown type 0  waiting 1" in shop.audit(app, 4)
    consume(app, 1)
    for inbox in inboxes:
        assert "applied 2  passed over 2" in shop.audit(app, 0, inbox)

    shop.bench.query("DELETE FROM inbox WHERE event_id = %s RETURNING 1", shop.bench.sent[3])
    for inbox in inboxes:
        assert "missing: 1 event (read without effect)" in shop.audit(app, 5, inbox)

    shop.on_app(app, "rewind billing:app --to 2020-01-01")
    assert "waiting: 3 events" in shop.audit(app, 4)
    consume(handling(shop, "billing", "Placed", "Paid"), 3)
    assert "applied 4" in shop.audit(app, 0)
    shop.bench.query("DELETE FROM inbox WHERE event_id = %s RETURNING 1", shop.bench.sent[0])
    assert "missing: 1 event" in shop.audit(app, 5)


@pytest.mark.slow
def test_audit_expects_a_new_handler_to_apply_events_only_once_the_old_consumer_has_left(shop: Shop) -> None:
    # The range assignor gives the only partition to the member with the lowest id.
    kafka = {"partition.assignment.strategy": "range"}
    new = handling(shop, "billing", "Placed", "Paid", kafka=kafka | {"client.id": "b"})
    with ExitStack() as deployment:
        with running(handling(shop, "billing", "Placed", kafka=kafka | {"client.id": "a"})) as old:
            shop.write("Placed")
            until(lambda: old.counters.processed == 1)
            deployment.enter_context(running(new))
            until(lambda: new.health().healthy)
            shop.write("Paid", "Placed")
            until(lambda: old.counters.processed == 2)
        shop.write("Paid")
        until(lambda: new.counters.processed == 1)
    assert "applied 3  passed over 1" in shop.audit(new, 0)

    shop.write("Paid", "Placed")
    consume(handling(shop, "billing", "Placed"), 1)
    assert "missing: 1 event" in shop.audit(new, 5), "the rollback has lost an event"


@pytest.mark.slow
@pytest.mark.parametrize(("kept", "merged"), [("billing", "mail"), ("mail", "billing")])
def test_audit_keeps_the_start_offset_of_each_handler_after_consumers_are_merged(
    shop: Shop, kept: str, merged: str
) -> None:
    shop.write("Paid", "Placed")
    consume(handling(shop, "billing", "Placed"), 1)
    with running(handling(shop, "mail", "Paid", start="latest")) as mail:
        until(lambda: mail.health().healthy)
        shop.write("Paid", "Placed")
        until(lambda: mail.counters.processed == 1)

    app = handling(shop, kept, "Placed", "Paid")
    shop.on_app(app, f"inbox rename billing:app --from {merged}")
    consume(app, 1)
    assert "applied 3  passed over 1" in shop.audit(app, 0)

    shop.bench.query("DELETE FROM inbox WHERE event_id = %s RETURNING 1", shop.bench.sent[1])
    assert "missing: 1 event" in shop.audit(app, 5)


def test_audit_reports_a_skipped_event_type_until_a_rewind_has_redelivered_its_events(shop: Shop) -> None:
    """The rewind also brings applied events of the former type, which has no handler any more."""
    shop.write("Créé", "Placed", "Créé")
    with running(shop.bench.applying(policies=SKIPPING)) as old:
        until(lambda: (old.counters.processed, old.counters.skipped) == (1, 2))
        until(lambda: gauge(old, "outbox_consumer_unknown_types") == [1])
    assert 'app.ignore("Créé")' in shop.audit(old, 4)
    assert "unknown_type: 2 events (2 Créé)" in shop.audit(None, 4, from_file(shop.bench.dsn))

    def renamed() -> Consumer:
        app = shop.bench.app(policies=SKIPPING)
        app.handler("Créé")(write_effect)
        return app

    with running(renamed()) as app:
        assert until(lambda: gauge(app, "outbox_consumer_unknown_types")) == [1]
    for report in (shop.audit(app, 4), shop.audit(None, 4, from_file(shop.bench.dsn))):
        assert "unknown_type: 2 events (2 Créé)" in report
        assert "have a handler now" in report
    assert "have a handler now" in shop.status(4)

    shop.follow(app, shop.status(4))
    assert "waiting: 2 events (not read yet)" in shop.audit(app, 4)
    with running(renamed()) as app:
        until(lambda: app.counters.processed == 2)
    assert gauge(app, "outbox_consumer_unknown_types") == [0]
    assert "applied 3" in shop.audit(app, 0)
    shop.bench.applied_once()


def test_audit_reports_owed_events_until_their_handler_has_applied_them(shop: Shop) -> None:
    inboxes = ("billing:app", from_file(shop.bench.dsn))
    shop.write("Créé", "Placed", "Créé")
    old = consume(handling(shop, "billing", "Placed"), 1)
    for report in shop.status(4), *(shop.audit(old, 4, inbox) for inbox in inboxes):
        assert 'app.ignore("Créé")' in report
        assert "rewind" not in report
    assert "unknown_type: 2 events (2 Créé)" in shop.audit(old, 4)

    new = consume(handling(shop, "billing", "Placed", "Créé"), 2)
    for inbox in inboxes:
        assert "applied 3" in shop.audit(new, 0, inbox)
    shop.status(0)


@pytest.mark.parametrize("same_group", [True, False])
def test_audit_reports_events_that_a_staging_consumer_has_read_as_waiting(
    shop: Shop, new_database: Callable[[Stack], Database], same_group: bool
) -> None:
    production = shop.bench
    staging = production.with_database(new_database(production.server))
    laptop = staging.applying(kafka={} if same_group else {"group.id": f"{staging.topic}.staging"})

    for app in production.applying(), laptop:
        shop.write("Placed", "Placed")
        with running(app):
            until(partial(query, app.dsn.value, "SELECT FROM inbox WHERE event_id = %s", production.sent[-1]))
    assert "waiting: 2 events (not read yet)" in shop.audit(production.applying(), 4)

    assert "applied 4" in shop.audit(production.catch_up(production.applying()), 0)
    production.applied_once()


def test_audit_reports_events_that_a_person_has_moved_the_offset_past_as_missing_until_a_rewind(
    shop: Shop,
) -> None:
    bench = shop.bench
    shop.write("Placed")
    app = bench.catch_up(bench.applying())
    shop.write("Placed", "Placed")
    kafka = Kafka(client={"bootstrap.servers": bench.server.kafka})
    group_offsets.commit(kafka, f"{bench.topic}.billing", bench.topic, {0: 3})

    report = shop.audit(app, 5)
    assert "missing: 2 events (read without effect)" in report
    shop.follow(app, report)
    assert "applied 3" in shop.audit(bench.catch_up(bench.applying()), 0)
    bench.applied_once()


def test_the_check_command_suggests_a_rewind_when_a_new_handler_has_missed_events(shop: Shop) -> None:
    shop.write("Rated", "Placed")
    with running(shop.bench.applying(policies=SKIPPING)) as old:
        until(lambda: old.counters.processed == 1 and gauge(old, "outbox_consumer_unknown_types") == [1])
    assert "to do" not in shop.on_app(old, "check billing:app", 4)

    app = shop.bench.applying()
    app.handler("Rated")(write_effect)
    (rewind,) = re.findall("to do .* Rated .*`(.*)`", shop.on_app(app, "check billing:app"))
    shop.on_app(app, rewind)
    assert "to do" not in shop.on_app(app, "check billing:app")

    with running(app):
        until(lambda: app.counters.processed == 1)
    shop.bench.applied_once()


def test_audit_reports_missing_events_until_the_consumer_subscribes_to_their_topic(shop: Shop) -> None:
    refunds = create_topic(shop.bench.server, shop.topic_of("refund"))
    shop.write("Placed")
    shop.write("Refunded", "Refunded", aggregate_type="refund")
    check = f"-f {shop.definition_file} check billing:app"

    def billing(*topics: str) -> Consumer:
        app = shop.bench.applying(topics=topics)
        app.handler("Refunded")(write_effect)
        return app

    with running(billing(shop.bench.topic)) as app:
        until(lambda: app.counters.processed == 1)
    assert "missing: 2 events (2 Refunded) (topic not read)" in shop.audit(app, 5)
    for report in shop.audit(app, 5), shop.on_app(app, check, 4):
        assert f"add {refunds} to topics" in report
    assert "passed over 2" in shop.audit(app, 0, f"billing:app --topic {shop.bench.topic}")
    assert "passed over 2" in shop.audit(shop.bench.applying(), 0)  # without the handler

    report = shop.audit(None, 4, from_file(shop.bench.dsn))
    assert re.search(f"do: the inbox contains no events from {refunds}. .* --topic. Otherwise", report)

    with running(billing(shop.bench.topic, refunds)) as app:
        until(lambda: app.counters.processed == 2)
    assert "applied 3" in shop.audit(app, 0)
    shop.on_app(app, check)
    shop.bench.applied_once()


def test_audit_passes_when_a_handled_event_type_also_occurs_in_an_unsubscribed_topic(shop: Shop) -> None:
    create_topic(shop.bench.server, shop.topic_of("advert"))
    shop.write("Placed", aggregate_type="advert")
    shop.write("Placed")
    app = shop.bench.applying()
    app.handler("NotWrittenYet")(write_effect)
    with running(app):
        until(lambda: app.counters.processed == 1)

    assert "applied 1  passed over 1" in shop.audit(app, 0)
    shop.on_app(app, f"-f {shop.definition_file} check billing:app")


def test_consumer_saves_no_position_until_it_has_recorded_a_skipped_event_type(shop: Shop) -> None:
    with running(shop.bench.applying(policies=SKIPPING)) as app:
        until(lambda: gauge(app, "outbox_consumer_unknown_types"))
        shop.bench.run(
            "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE deadlock_detected; END';"
            "CREATE TRIGGER fail BEFORE UPDATE OF unknown_types ON inbox_group EXECUTE FUNCTION fail()"
        )
        shop.write("Rated")
        until(lambda: app.counters.transient >= 2)
    shop.bench.run("DROP TRIGGER fail ON inbox_group")
    with running(shop.bench.applying(policies=SKIPPING)) as app:
        until(lambda: gauge(app, "outbox_consumer_unknown_types") == [1])

    app = shop.bench.applying()
    app.ignore("Rated")
    with running(app):
        assert until(lambda: gauge(app, "outbox_consumer_unknown_types")) == [0]
    assert "passed over 1" in shop.audit(app, 0)
    assert "passed over 1" in shop.audit(None, 0, from_file(shop.bench.dsn))
    assert "Rated" not in shop.status(0)


def test_audit_accepts_starting_at_the_latest_offset_only_on_the_first_consumer_start(shop: Shop) -> None:
    shop.write("Placed", "Rated")
    with running(shop.bench.applying(start="latest")) as app:
        until(lambda: app.health().healthy)
    assert "passed over 2" in shop.audit(app, 0)

    shop.write("Placed")
    with running(shop.bench.applying(start="latest", kafka={"group.id": shop.bench.topic})) as app:
        until(lambda: app.health().healthy)
    assert f"missing {shop.bench.sent[-1]}" in shop.audit(app, 5)


def test_audit_ignores_a_consumer_group_whose_stored_start_offsets_are_malformed(shop: Shop) -> None:
    shop.write("Placed")
    with running(shop.bench.applying()) as app:
        until(lambda: app.counters.processed == 1)
    expected = shop.audit(app, 0)

    shop.bench.query(
        "INSERT INTO inbox_group (consumer, cluster_id, group_id, starts, handlers, handler_history)"
        " SELECT consumer, cluster_id, forged, jsonb_build_object(topic, forged::jsonb), handlers,"
        " handler_history FROM inbox_group, jsonb_object_keys(starts) AS topic,"
        " unnest(%s::text[]) AS forged RETURNING 1",
        ["1", "[]", '["", 1]', '["", ["x"]]', '["", [null]]'],
    )

    assert shop.audit(app, 0) == expected


def test_audit_suggests_a_working_command_when_a_handler_moved_between_consumers(shop: Shop) -> None:
    shop.write("Placed", "Rated", "Paid")
    billing, mail = shop.bench.applying(), shop.bench.app("mail")
    billing.ignore("Rated", "Paid")
    mail.ignore("Placed")
    for event_type in ("Rated", "Paid"):
        mail.handler(event_type)(write_effect)
    with running(billing), running(mail):
        until(lambda: (billing.counters.processed, mail.counters.processed) == (1, 2))

    new_program()
    moved = shop.bench.applying()
    moved.handler("Rated")(write_effect)
    moved.ignore("Paid")
    shop.write("Rated")
    (step,) = re.findall("`(.*?)`", shop.audit(moved, 4))
    shop.on_app(moved, step)
    shop.audit(consume(moved, 1), 0)


def test_audit_after_a_consumer_split_checks_each_event_against_the_right_consumer(shop: Shop) -> None:
    bench = shop.bench
    refunds = create_topic(bench.server, shop.topic_of("refund"))

    def write_and_apply(*apps: Consumer) -> None:
        shop.write("Placed")
        shop.write("Placed", aggregate_type="refund")
        with ExitStack() as stack:
            for app in apps:
                stack.enter_context(running(app))
            until(lambda: len(bench.query("SELECT 1 FROM effect")) == len(bench.sent))

    write_and_apply(bench.applying(topics=[bench.topic, refunds]))
    new_program()
    halves = bench.applying(), bench.applying("refunds", topics=[refunds])
    shop.on_app(halves[1], "inbox rename billing:app --from billing --split")
    write_and_apply(*halves)

    assert "applied 4" in shop.audit(None, 0, from_file(bench.dsn))
    for half in halves:
        shop.audit(half, 0)


def test_audit_reports_kafka_records_without_an_outbox_row_as_unexpected_not_lost(shop: Shop) -> None:
    shop.bench.send({"n": 0})
    shop.write("Placed")
    with running(shop.bench.applying()) as app:
        until(lambda: app.counters.processed == 2)

    report = shop.audit(app, 0)
    assert re.search(r"unexpected: 1 event found in Kafka but not in the outbox.* No events are lost", report)
    assert "applied 2" in report


def test_audit_tracks_a_job_from_waiting_to_dead_letter_to_discarded(shop: Shop) -> None:
    bench = shop.bench
    with bench.database.connect() as conn:
        schema.apply(conn, job_tables.steps())
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
    app = DurableInbox("billing", dsn=bench.dsn, kafka=kafka, topics=[bench.topic], lease=6)
    app.handler("Placed")(reject)

    shop.write("Placed")
    assert app._receiver is not None
    with running(app._receiver):
        until(lambda: bench.query("SELECT 1 FROM inbox_job"))
    assert "waiting: 1 event (job)" in shop.audit(app, 4)

    async def work() -> None:
        async with app.running():
            await asyncio.to_thread(until, lambda: gauge(app, "outbox_durable_dead_jobs") == [1])

    asyncio.run(work())
    assert "dead letter 1" in shop.audit(app, 4)
    shop.on_app(app, f"dead-letters discard --yes --dsn {from_file(bench.dsn)}")
    assert "discarded 1" in shop.audit(app, 0)


@pytest.mark.slow
def test_audit_reports_unapplied_events_separately_for_each_consumer_of_a_topic(shop: Shop) -> None:
    bench, inbox = shop.bench, from_file(shop.bench.dsn)
    elsewhere = f"{bench.topic}.elsewhere"
    create_topic(bench.server, elsewhere)
    with running(bench.applying("stock", topics=[elsewhere])):
        until(lambda: bench.query("SELECT 1 FROM inbox_group WHERE starts ? %s", elsewhere))

    shop.write("Placed", "Rated")
    billing = bench.applying()
    billing.handler("Rated")(write_effect)
    with running(billing):
        with running(bench.applying("shipping")) as shipping:
            until(lambda: shipping.counters.processed == 1)
            until(lambda: gauge(shipping, "outbox_consumer_unknown_types") == [1])
        shop.write("Placed")
        until(lambda: billing.counters.processed == 3)
    report = shop.audit(None, 4, inbox)
    assert "unknown_type: 1 event (1 Rated) for consumer shipping\n" in report
    assert "waiting: 1 event for consumer shipping (not read yet)" in report

    ((rated,),) = bench.query("SELECT id FROM events WHERE type = 'Rated'")
    trace = f"-f {shop.definition_file} --json trace {rated} --inbox {inbox} --timeout {PATIENCE_SECONDS}"
    (traced,) = json.loads(shop.on_app(None, trace))["events"]
    states = {one["consumer"]: one["state"] for one in traced["inbox"]}
    assert states == {"billing": "applied", "shipping": "unknown_type"}

    shipping = bench.applying("shipping")
    shipping.ignore("Rated")
    with running(shipping):
        until(lambda: shipping.counters.processed == 1)
    assert "applied 3" in shop.audit(None, 0, inbox)

    bench.run("DELETE FROM inbox WHERE consumer = 'shipping'")
    assert "missing: 2 events for consumer shipping (read without effect)" in shop.audit(None, 5, inbox)
    assert "applied 3" in shop.audit(None, 0, f"{inbox} --consumer billing")


def test_the_inbox_visibility_check_detects_a_role_limited_by_row_level_security(shop: Shop) -> None:
    with shop.bench.database.connect() as conn:
        schema.apply(conn, row_security.steps("inbox", ["pg_signal_backend"], ["billing"], jobs=False))
        for role, sees_all in ("none", True), ("pg_monitor", True), ("pg_signal_backend", False):
            conn.execute("SELECT set_config('role', %s, false)", (role,))
            assert sees_all_entries(conn, "public.inbox") is sees_all


@pytest.mark.slow
def test_audit_counts_an_event_as_applied_only_when_all_its_webhooks_are_delivered(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench, inbox = shop.bench, from_file(shop.bench.dsn)
    monkeypatch.setenv("WEBHOOK_SECRETS", SECRET)
    with bench.database.connect() as conn:
        schema.apply(conn, [*job_tables.steps(), *webhook_tables.steps()])
        for name in "acme", "globex":
            Endpoints(conn).add(name, f"https://{name}.example", events=["*"], secret=REFERENCE)
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
    app = Webhooks("billing", dsn=bench.dsn, kafka=kafka, topics=[bench.topic])

    shop.write("Delivered", "Refused", "Delayed")
    assert app._receiver is not None
    with running(app._receiver):
        until(lambda: len(bench.query("SELECT 1 FROM inbox_job")) == 6)
    bench.run(
        "UPDATE inbox_job SET ended_at = now(), error = '',"
        " state = CASE WHEN event_type = 'Refused' THEN 'dead' ELSE 'done' END"
        " WHERE event_type <> 'Delayed' OR topic = 'acme'"
    )

    def expect(code: int, counts: str) -> None:
        for named in "billing:app", inbox, f"{inbox} --consumer billing":
            assert f"applied 1  passed over 0  unknown type 0  {counts}" in shop.audit(app, code, named)
        status = json.loads(
            shop.on_app(None, f"--json inbox status --dsn {inbox}", 4 if "dead letter 1" in counts else 0)
        )
        assert sum(consumer["states"]["applied"] for consumer in status["consumers"]) == 1

    expect(4, "waiting 1  dead letter 1  discarded 0")
    shop.on_app(app, "dead-letters discard billing:app --yes")
    expect(4, "waiting 1  dead letter 0  discarded 1")
    with bench.database.connect() as conn:
        Endpoints(conn).remove("globex")
    expect(0, "waiting 0  dead letter 0  discarded 2")

    # An event that is forgotten and then delivered is no longer discarded. Another consumer has no say in it.
    refused = bench.sent[1]
    bench.query("INSERT INTO inbox (event_id, consumer) VALUES (%s, 'ledger') RETURNING 1", refused)
    forget = f"inbox forget --dsn {inbox} --id {refused} --reason test --yes --consumer"
    shop.on_app(None, f"{forget} ledger")
    assert "discarded 2" in shop.audit(app, 0)

    shop.on_app(None, f"{forget} billing")
    shop.on_app(app, "rewind billing:app --to 2020-01-01 --yes")
    with running(app._receiver):
        until(lambda: bench.query("SELECT 1 FROM inbox_job WHERE state <> 'done'"))
    bench.run("UPDATE inbox_job SET ended_at = now(), state = 'done'")
    report = shop.audit(app, 0)
    assert "applied 2  passed over 0  unknown type 0  waiting 0  dead letter 0  discarded 1" in report
