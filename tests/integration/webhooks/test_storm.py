"""Twenty endpoints that fail at random, while workers are killed and lose their database sessions."""

from __future__ import annotations

import os
import random
import subprocess
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from uuid import uuid4

import psutil
import psycopg
import pytest

from fixtures.webhooks import SECRET, Hooks
from outbox_consumers import claim
from outbox_consumers.webhooks import verify
from support.harness import PROGRAM
from support.run_length import SEED, sized
from support.waiting import PATIENCE_SECONDS, until
from support.webhook_receivers import Received, Response

ENDPOINTS = [f"e{number}" for number in range(20)]
EVENTS, KEYS, KILLS = sized(30, 1000), sized(6, 40), sized(3, 20)
DELIVERIES = EVENTS * len(ENDPOINTS)
APP = """
import os
from outbox_consumers import RetryStrategy
from outbox_consumers.webhooks import DeliveryPolicy, Webhooks

policy = DeliveryPolicy(timeout=60, retry=RetryStrategy(exponential_wait=0), allow_networks=["127.0.0.1"])
app = Webhooks("shop", dsn=os.environ["STORM_DSN"], policy=policy)
"""


class FaultyEndpoints:
    """Apply the effects with `claim`; fail before or after that, and kill a worker at regular intervals."""

    def __init__(self, conn: psycopg.Connection[Any], sender: psutil.Process) -> None:
        self.conn, self.sender = conn, sender
        self.random = random.Random(SEED)
        self.pending: SimpleQueue[tuple[tuple[str, str, str], threading.Event]] = SimpleQueue()
        self.effects = self.kills = 0
        conn.execute("SET synchronous_commit = off")
        conn.execute("CREATE TABLE effect (place serial, endpoint text, id text, key text)")

    def __call__(self, request: Received) -> Response:
        event_id, chance = verify(request.headers, request.body, SECRET), self.random.random()
        if chance < 0.05:
            return self.random.choice([429, 500, 503])
        committed = threading.Event()
        self.pending.put(((request.endpoint, event_id, request.event["key"]), committed))
        if not committed.wait(PATIENCE_SECONDS) or chance < 0.07:
            return 500
        return [] if chance < 0.1 else 200

    def apply_pending(self) -> None:
        """Apply the requests that have arrived in one transaction, in the order of their arrival."""
        batch = [self.pending.get() for _ in range(self.pending.qsize())]
        if not batch:
            return
        rows = {"/".join(row): row for row, _ in batch}
        with self.conn.transaction():
            fresh = claim(self.conn, "receivers", list(rows))
            with self.conn.cursor().copy("COPY effect (endpoint, id, key) FROM STDIN") as copy:
                for name in filter(fresh.__contains__, rows):
                    copy.write_row(rows[name])
        self.effects += len(fresh)
        if self.effects > (self.kills + 1) * DELIVERIES / (KILLS + 1):
            self.kill()
        for _, committed in batch:
            committed.set()

    def serve_until(self, condition: Callable[[], bool]) -> None:
        def step() -> bool:
            self.apply_pending()
            return condition()

        until(step, "further deliveries", pause_seconds=0.02)

    def has_killed(self, workers: int) -> bool:
        return self.kills >= workers

    def kill(self) -> None:
        with suppress(psutil.NoSuchProcess, IndexError):
            alive = [child for child in self.sender.children() if child.status() != psutil.STATUS_ZOMBIE]
            self.random.choice(alive).kill()
            self.kills += 1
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
@pytest.mark.linux
def test_webhooks_are_applied_once_and_in_order_despite_random_failures(hooks: Hooks, tmp_path: Path) -> None:
    with hooks.conn.transaction():
        expected = publish(hooks)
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
            for number in range(1, KILLS + 1):
                faults.serve_until(partial(faults.has_killed, number))
            faults.serve_until(hooks.drained)
        finally:
            sender.terminate()
        faults.serve_until(lambda: sender.poll() is not None)
    print(f"seed {SEED}: {faults.effects} effects, {len(hooks.receiver.requests)} requests, {KILLS} kills")
    effects = hooks.conn.execute(
        "SELECT endpoint, key, array_agg(id ORDER BY place) FROM effect GROUP BY 1, 2"
    )
    assert {(name, key): ids for name, key, ids in effects} == expected
    assert (sender.returncode, faults.kills) == (0, KILLS)
    assert "Traceback" not in (tmp_path / "log").read_text()
