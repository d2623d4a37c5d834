"""Twenty endpoints that fail at random, while workers are killed and lose their database sessions."""

from __future__ import annotations

import os
import random
import subprocess
import threading
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import psutil
import psycopg
import pytest

from fixtures.provision import PROGRAM
from fixtures.webhooks import SECRET, Hooks
from outbox_consumers import claim
from outbox_consumers.webhooks import verify
from support.run_length import SEED, sized
from support.waiting import PATIENCE_SECONDS, until
from support.webhook_receivers import Received, Response

ENDPOINTS = [f"e{number}" for number in range(20)]
EVENTS, KEYS, KILLS = sized(30, 1000), sized(6, 40), sized(3, 20)
APP = """
import os
from outbox_consumers import RetryStrategy
from outbox_consumers.webhooks import DeliveryPolicy, Webhooks

policy = DeliveryPolicy(timeout=5, retry=RetryStrategy(exponential_wait=0), allow_networks=["127.0.0.1"])
app = Webhooks("shop", dsn=os.environ["STORM_DSN"], policy=policy)
"""


class FaultyEndpoints:
    """Apply the effects with `claim`; fail before or after that, and kill a worker at regular intervals."""

    def __init__(self, conn: psycopg.Connection[Any], sender: psutil.Process) -> None:
        self.conn, self.sender = conn, sender
        self.random = random.Random(SEED)
        self.lock = threading.Lock()
        self.killed = threading.Semaphore(0)
        self.effects = self.kills = 0
        conn.execute("SET synchronous_commit = off")
        conn.execute("CREATE TABLE effect (place serial, endpoint text, id text, key text)")

    def __call__(self, request: Received) -> Response:
        event_id, chance = verify(request.headers, request.body, SECRET), self.random.random()
        if chance < 0.05:
            return self.random.choice([429, 500, 503])
        with self.lock, self.conn.transaction():
            if claim(self.conn, request.endpoint, [event_id]):
                row = request.endpoint, event_id, request.event["key"]
                self.conn.execute("INSERT INTO effect VALUES (DEFAULT, %s, %s, %s)", row)
                self.effects += 1
            if self.effects > (self.kills + 1) * EVENTS * len(ENDPOINTS) / (KILLS + 1):
                self.kill()
        return 500 if chance < 0.07 else [] if chance < 0.1 else 200

    def kill(self) -> None:
        with suppress(psutil.NoSuchProcess, IndexError):
            alive = [child for child in self.sender.children() if child.status() != psutil.STATUS_ZOMBIE]
            self.random.choice(alive).kill()
            self.kills += 1
            self.killed.release()
        if self.kills % 2 == 0:
            self.conn.execute("SELECT pg_terminate_backend(backend) FROM inbox_worker")


def publish(hooks: Hooks) -> dict[tuple[str, str], list[str]]:
    """Publish all events; return the ids that each endpoint must get for each key, in order."""
    app, expected = hooks.app(), defaultdict(list)
    for name in ENDPOINTS:
        hooks.add(name)
    for number in range(EVENTS):
        event_id, key = uuid4(), str(number % KEYS)
        app.publish(hooks.conn, "OrderPlaced", number, key=key, id=event_id)
        for name in ENDPOINTS:
            expected[name, key].append(str(event_id))
    return expected


@pytest.mark.slow
def test_every_endpoint_gets_every_event_in_order_with_one_effect(hooks: Hooks, tmp_path: Path) -> None:
    (tmp_path / "sender.py").write_text(APP)
    command = [str(PROGRAM), "consume", "sender:app", "--workers", "3"]
    with (
        psycopg.connect(hooks.dsn, autocommit=True) as conn,
        (tmp_path / "log").open("w") as log,
        subprocess.Popen(
            command, cwd=tmp_path, env=os.environ | {"STORM_DSN": hooks.dsn}, stderr=log
        ) as sender,
    ):
        try:
            hooks.receiver.answer = faults = FaultyEndpoints(conn, psutil.Process(sender.pid))
            expected = publish(hooks)
            while faults.kills < KILLS:
                assert faults.killed.acquire(timeout=PATIENCE_SECONDS), "the deliveries stand still"
            until(hooks.drained, "the end of all deliveries", pause_seconds=0.5)
        finally:
            sender.terminate()
    print(f"seed {SEED}: {faults.effects} effects, {len(hooks.receiver.requests)} requests, {KILLS} kills")
    effects = hooks.conn.execute(
        "SELECT endpoint, key, array_agg(id ORDER BY place) FROM effect GROUP BY 1, 2"
    )
    assert {(name, key): ids for name, key, ids in effects} == expected
    assert (sender.returncode, faults.kills) == (0, KILLS)
    assert "Traceback" not in (tmp_path / "log").read_text()
