"""Kill -9 of relay, broker and PostgreSQL in turn, each while batches are in flight."""

from __future__ import annotations

import subprocess
from contextlib import suppress

import psutil
import pytest

from fixtures.rabbitmq import NEEDS_RABBITMQ, ToRabbitMQ, processes_of
from local_stack.processes import started
from outbox_consumers import claim
from outbox_consumers.inbox import schema
from outbox_pipeline import outbox
from support.run_length import sized
from support.waiting import until

pytestmark = [NEEDS_RABBITMQ, pytest.mark.slow]
VICTIMS = ("relay", "rabbitmq", "postgres")
EVENTS_PER_KILL = sized(1200, 17_000)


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


def test_nothing_is_missing_order_is_kept_and_each_effect_happens_once(to_rabbitmq: ToRabbitMQ) -> None:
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
