"""A row leaves the outbox only when RabbitMQ has confirmed and routed it, whatever the broker does."""

from __future__ import annotations

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import Any

import psutil
import pytest

from fixtures.rabbitmq import EXCHANGE, QUEUE, ToRabbitMQ, processes_of
from local_stack.processes import started
from outbox_consumers import claim
from outbox_consumers.inbox import schema
from outbox_pipeline import outbox
from outbox_pipeline.servers import time_limits
from support.harness import Site, next_step_of
from support.relay_memory import LARGEST, peak_megabytes, write_backlog
from support.run_length import sized
from support.waiting import until

pytestmark = pytest.mark.needs("rabbitmq")
VICTIMS = ("relay", "rabbitmq", "postgres")
EVENTS_PER_KILL = sized(1200, 17_000)


def await_line(lines: list[str], text: str) -> None:
    until(lambda: any(text in line for line in lines), f"a line with {text!r}")


def causes(site: ToRabbitMQ) -> list[str]:
    with site.connect() as conn:
        return [cause for (cause,) in conn.execute("SELECT cause FROM outbox_dead_letter ORDER BY position")]


@pytest.mark.slow
def test_unroutable_rabbitmq_events_are_dead_letters_until_a_queue_is_bound(to_rabbitmq: ToRabbitMQ) -> None:
    site = to_rabbitmq
    site.write(12, keys=3, aggregate_type="payment")
    site.write(1000, keys=700)
    assert site.run("audit", "--settle", "0").code == 4, "the events are only waiting"
    assert site.carry() == 1000
    assert causes(site) == 3 * [f"unroutable: exchange {EXCHANGE} has no queue for routing key 'payment'"]
    assert site.left() == 9
    audit = site.run("--json", "audit", "--settle", "0")
    assert (audit.code, audit.document()["delivered"], audit.document()["missing_count"]) == (5, 1000, 12)

    step = next_step_of(site.await_verdict("events_unroutable")).command_line
    assert "'payment'" in site.run(*step.split()[3:]).out
    site.bind("payment")
    assert site.run("dead-letters", "outbox", "retry", "--all").code == 0
    site.carry()
    assert site.ledger().clean
    assert site.run("audit").code == 0

    with site.connect() as conn:
        conn.execute("UPDATE outbox_history SET relayed_at = now() - interval '8 days' WHERE position > 12")
    assert "1,000 old rows removed" in site.run("relay", "--until-empty").err


@pytest.mark.slow
def test_the_rabbitmq_relay_publishes_a_backlog_of_large_events_with_little_memory(
    to_rabbitmq: ToRabbitMQ,
) -> None:
    write_backlog(to_rabbitmq, 5000, 38_000)
    write_backlog(to_rabbitmq, 50, LARGEST)
    assert peak_megabytes(to_rabbitmq) < 250
    assert to_rabbitmq.ledger().clean


def test_unroutable_rabbitmq_rows_are_kept_under_the_stop_and_skip_policies(to_rabbitmq: ToRabbitMQ) -> None:
    site = to_rabbitmq
    site.write(6, keys=2, aggregate_type="payment")
    stopped = site.run("relay", "--until-empty", "--on-poison", "stop")
    assert (stopped.code, site.left()) == (1, 6)
    assert "bind a queue" in stopped.err
    counters = site.run("--json", "relay", "--until-empty", "--on-poison", "skip").document()
    assert (counters["published"], len(causes(site)), site.left()) == (0, 6, 0)


def test_rows_too_large_for_rabbitmq_do_not_stop_the_relay_from_publishing_the_others(
    to_rabbitmq: ToRabbitMQ,
) -> None:
    site = to_rabbitmq
    site.write(50)
    with site.connect() as conn:
        checks = "SELECT conname FROM pg_constraint WHERE conrelid = 'outbox'::regclass AND contype = 'c'"
        for (name,) in conn.execute(checks).fetchall():
            conn.execute(f"ALTER TABLE outbox DROP CONSTRAINT {name}".encode())
        conn.execute("UPDATE outbox SET payload = to_jsonb(repeat('x', 17000000)) WHERE position = 10")
        conn.execute("UPDATE outbox SET event_type = repeat('é', 128) WHERE position = 11")
        conn.execute("UPDATE outbox SET headers = to_jsonb(repeat('x', 200000)) WHERE position = 12")
    assert site.carry() == 47
    assert causes(site) == [
        "the body has 17,000,002 bytes, max_message_size is 16,777,216",
        "event_type has 256 bytes, AMQP allows 255",
        "the headers have more than 30,000 characters",
    ]
    assert site.ledger().delivered == 47


@pytest.mark.slow
def test_the_relay_neither_loses_nor_reorders_events_when_a_rabbitmq_queue_is_full(
    to_rabbitmq: ToRabbitMQ,
) -> None:
    site = to_rabbitmq
    site.bind("payment", "short", {"x-max-length": 40, "x-overflow": "reject-publish"})
    site.write(600, keys=12, aggregate_type="payment")
    arrived: list[str] = []
    with site.relaying() as lines, site.channel() as channel:
        await_line(lines, "rejects messages (nack)")
        assert (site.left() >= 600 - 40, len(lines)) == (True, 1)  # only rows that the queue has taken leave
        while len(arrived) < 600:  # one at a time, so that the queue keeps filling up
            properties: Any = until(lambda: channel.basic_get("short", auto_ack=True)[1], "a message")
            arrived.append(str(properties.message_id))
        site.await_left(0)
    assert site.ledger_of(arrived).clean


@pytest.mark.slow
def test_a_full_rabbitmq_queue_causes_few_duplicates_in_other_queues(to_rabbitmq: ToRabbitMQ) -> None:
    site = to_rabbitmq
    site.bind("order", "short", {"x-max-length": 100, "x-overflow": "reject-publish"})
    site.write(600, keys=300)
    arrived: list[str] = []
    with ThreadPoolExecutor() as threads, site.channel() as channel:
        relay = threads.submit(site.until_empty)
        while len(arrived) < 600:
            properties: Any = until(lambda: channel.basic_get("short", auto_ack=True)[1], "a message")
            arrived.append(str(properties.message_id))
            time.sleep(0.01)  # a slow consumer
    assert site.ledger_of(arrived).clean
    healthy = site.take_ids()
    assert site.ledger_of(dict.fromkeys(healthy)).clean
    assert relay.result()["sent_again"] == len(healthy) - 600 < 600


def test_the_relay_waits_for_a_missing_queue_and_status_reports_an_unbound_one(
    to_rabbitmq: ToRabbitMQ,
) -> None:
    named = {"queues": [QUEUE, "billing"]}
    site = replace(to_rabbitmq, path=to_rabbitmq.changed(relay=named))
    site.site = Site(site.site.database, json.loads(site.path.read_text()))
    refused = site.run("relay", "--until-empty")
    assert (refused.code, "queue billing does not exist" in refused.err) == (6, True)
    site.bind("order", "billing")
    managed = {"management_url": site.servers.environ["OUTBOX_RABBITMQ_MANAGEMENT_URL"]}
    with site.relaying() as lines:
        site.await_verdict("healthy", relay=managed)
        site.manage("DELETE", f"bindings/{{}}/e/{EXCHANGE}/q/billing/order")
        assert "queue billing is not bound" in site.await_verdict("events_unroutable", relay=managed)["cause"]
        site.manage("DELETE", "queues/{}/billing")
        site.write(100)
        await_line(lines, "queue billing does not exist")
        assert "queue billing does not exist" in site.await_verdict("exchange_unwritable")["cause"]
        assert site.left() == 100
    site.bind("order", "billing")
    site.carry()
    assert site.ledger_of(site.take_ids("billing")).clean


@pytest.mark.slow
def test_the_relay_waits_while_the_rabbitmq_permission_or_exchange_is_missing(
    to_rabbitmq: ToRabbitMQ,
) -> None:
    site = to_rabbitmq
    with site.relaying() as lines:
        site.permit(write="^$")
        site.write(100)
        await_line(lines, "ACCESS_REFUSED")
        assert "grant the user write" in site.await_verdict("exchange_unwritable")["next_step"]["advice"]
        assert (site.left(), len(lines)) == (100, 1)
        site.permit()
        site.await_left(0)
        assert lines[1].endswith("confirms messages again")

        site.manage("DELETE", f"exchanges/{{}}/{EXCHANGE}")
        site.write(100)
        await_line(lines, f"exchange {EXCHANGE} does not exist")
        assert site.await_verdict("exchange_unwritable")["next_step"]["commands"][0].endswith(" apply")
        assert (site.left(), len(lines)) == (100, 3)
    assert site.run("apply").code == 0
    site.bind("order")
    site.carry()
    assert site.ledger().clean


def test_the_relay_keeps_rows_in_the_outbox_until_a_rabbitmq_memory_alarm_ends(
    to_rabbitmq: ToRabbitMQ,
) -> None:
    site = to_rabbitmq
    with site.relaying() as lines:
        site.tool("rabbitmqctl", "set_vm_memory_high_watermark", "0")
        try:
            step = next_step_of(site.await_verdict("rabbitmq_blocked")).command_line
            site.write(100)
            await_line(lines, "blocks publishers: low on memory")
            assert "Memory alarm" in site.tool(*step.split())
            assert (site.left(), len(lines)) == (100, 1)
        finally:
            site.tool("rabbitmqctl", "set_vm_memory_high_watermark", "0.4")
        site.await_left(0)
    assert site.ledger().clean


@pytest.mark.slow
def test_the_relay_resends_messages_that_rabbitmq_did_not_confirm(
    to_rabbitmq: ToRabbitMQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = to_rabbitmq
    site.write(100)
    with site.relaying() as lines:
        site.await_left(0)
        with site.frozen(), monkeypatch.context() as patch:
            patch.setattr(time_limits, "RABBITMQ_CONFIRM", 0.5)
            site.write(100)
            await_line(lines, "no confirm for 0.5 s")
            assert "rabbitmq_unreachable" in site.outboxctl("status", "--no-history").stdout
            assert site.left() == 100
        site.await_left(0)
    assert site.ledger_of(dict.fromkeys(site.take_ids())).clean


def start(site: ToRabbitMQ) -> subprocess.Popen[str]:
    log = site.path.with_name(f"relay-{len(site.started)}.log")
    return site.start("--workers", str(sized(1, 2)), "--batch", str(sized(20, 200)), log=log)


def kill_while_publishing(site: ToRabbitMQ, victim: str, relay: subprocess.Popen[str]) -> None:
    """Write a backlog, and kill when the first rows of it have left the outbox."""
    targets = [psutil.Process(relay.pid)] if victim == "relay" else processes_of(site.servers, victim)
    with site.connect() as conn:
        with conn.transaction():
            outbox.add_many(
                conn, site.events(f"k{number % sized(97, 997)}" for number in range(EVENTS_PER_KILL))
            )
        counted = "SELECT FROM outbox HAVING count(*) < %s"
        until(lambda: conn.execute(counted, (EVENTS_PER_KILL * 0.9,)).rowcount, pause_seconds=0.005)
        print(f"killing {victim}, {conn.execute('SELECT FROM outbox').rowcount:,} rows left")
    for process in [*targets, *targets[0].children()]:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    until(lambda: not any(started(process.pid) for process in targets), "the end of the processes")


@pytest.mark.slow
def test_crashes_of_the_relay_rabbitmq_or_postgres_do_not_lose_or_reorder_events(
    to_rabbitmq: ToRabbitMQ,
) -> None:
    """Kill -9 of relay, broker and PostgreSQL in turn, each while batches are in flight."""
    site = to_rabbitmq
    relay = start(site)
    for victim in VICTIMS:
        kill_while_publishing(site, victim, relay)
        if victim == "relay":
            relay = start(site)
        else:
            site.servers.start(victim)
        site.await_left(0)
    logs = "".join(log.read_text() for log in sorted(site.path.parent.glob("relay-*.log")))
    arrived = site.take_ids()
    print(f"{logs}{len(arrived):,} messages for {len(site.written):,} events")
    assert "Traceback" not in logs

    with site.connect() as conn:
        schema.apply(conn, schema.steps())
        conn.execute("CREATE TABLE effect (n serial, id text)")
        for at in range(0, len(arrived), 100):
            ids = arrived[at : at + 100]
            with conn.transaction():
                new = sorted(claim(conn, "billing", ids), key=ids.index)
                conn.execute("INSERT INTO effect (id) SELECT unnest(%s::text[])", (new,))
        assert site.ledger_of(one for (one,) in conn.execute("SELECT id FROM effect ORDER BY n")).clean
