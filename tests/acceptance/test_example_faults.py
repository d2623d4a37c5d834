"""The example services under kills and rebalances: no invoice is lost, doubled or out of order.

The copies differ from the examples only in Kafka's settings, so that the group misses a member sooner.
"""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer
from psycopg import sql

from fixtures.consumer import Bench, create_topic
from fixtures.stack import Database, Stack, run
from outbox_connectors.errors import ExitCode
from outbox_consumers.testing import crash_matrix
from support import example_services
from support.commit_cutter import CommitCutter
from support.consumer_storm import ACCIDENTS, PATIENCE, Storm, Writer
from support.ledger import Ledger
from support.run_length import LONG, SEED, sized
from support.waiting import PATIENCE_SECONDS

SECONDS = sized(0.0, 120.0)
STEPS = ("fetched", "handled", "claimed", "about to commit", "committed", "about to store", "stored")
UVICORN_START_FAILED = 3

pytestmark = [pytest.mark.slow, pytest.mark.timeout(SECONDS + 5 * PATIENCE)]


@dataclass(frozen=True, slots=True)
class Example:
    package: str
    invoices: str
    migrate: str
    serve: str


EXAMPLES = {
    "fastapi": Example("store", "invoice", "alembic upgrade head", "-m uvicorn store.api:api --port 0"),
    "django": Example("orders", "orders_invoice", "python manage.py migrate", "manage.py consume"),
}


@dataclass(frozen=True, slots=True)
class Shop:
    example: Example
    folder: Path
    environ: dict[str, str]
    bench: Bench


class OrderWriter(Writer):
    def _content(self, key: str, n: int) -> tuple[bytes, object]:
        return b"OrderPlaced", {"order_id": int(key[1:]), "total": str(n)}


def faults(bench: Bench, sent: dict[uuid.UUID, tuple[str, int]]) -> tuple[int, ...]:
    ids = {content: event_id for event_id, content in sent.items()}
    effects = [(ids[key, n], key, n) for key, n in bench.query("SELECT key, n FROM effect ORDER BY place")]
    ledger = Ledger.of_effects(sent, effects)
    [(dead,)] = bench.query("SELECT count(*) FROM inbox_dead_letter")
    print(f"seed={SEED} {ledger}")
    return ledger.missing, ledger.duplicated, ledger.out_of_order, dead


@pytest.fixture(params=EXAMPLES)
def shop(request: pytest.FixtureRequest, broker: Stack, database: Database, tmp_path: Path) -> Iterator[Shop]:
    example, service = EXAMPLES[request.param], example_services.copy(request.param, tmp_path, database)
    service.run(example.migrate)
    billing = service.folder / example.package / "billing.py"
    settings = 'import json\nkafka |= json.loads(os.environ["STORM_KAFKA"])\nbilling = Consumer('
    billing.write_text(billing.read_text().replace("billing = Consumer(", settings))
    producer = Producer({"bootstrap.servers": broker.kafka, "log_level": 0})
    bench = Bench(broker, database, create_topic(broker, service.topic, 6), 6, producer)
    view = sql.SQL("CREATE VIEW effect (place, key, n) AS SELECT id, 'k' || order_id, total::int FROM {}")
    bench.run(view.format(sql.Identifier(example.invoices)).as_string())
    django = {"DJANGO_SETTINGS_MODULE": "config.settings"} if request.param == "django" else {}
    yield Shop(example, service.folder, service.environ | django, bench)
    if LONG:
        run(broker.name, "up", "postgres", "kafka")  # the storm kills them


@pytest.mark.soak
def test_example_consumer_applies_each_event_once_when_killed_at_any_step(shop: Shop) -> None:
    writer = OrderWriter(shop.bench, 0, random.Random(SEED), keys=7)

    def is_done() -> bool:
        time.sleep(sized(0.0, 2.0))  # looking without a pause would take the processor from the consumer
        [(applied,)] = shop.bench.query("SELECT count(DISTINCT (key, n)) FROM effect")
        return bool(applied >= len(writer.sent))

    crashes = crash_matrix(
        f"{shop.example.package}.billing:billing",
        is_done,
        steps=STEPS,
        nths=(1, 2) if LONG else (1,),
        environ=shop.environ | {"STORM_KAFKA": json.dumps({"group.instance.id": "one"})},
        folder=shop.folder,
        patience=sized(1, 3) * PATIENCE_SECONDS,  # the last process finds nearly all events still waiting
        before_each=lambda step: writer.finish(len(writer.sent) + sized(50, 2500)),
    )
    assert all(crash.killed for crash in crashes), crashes
    assert faults(shop.bench, writer.sent) == (0, 0, 0, 0)


@pytest.mark.soak
def test_example_service_applies_each_event_once_despite_kills_and_rebalances(
    shop: Shop, tmp_path: Path
) -> None:
    class ShopStorm(Storm):
        UNREACHABLE = (ExitCode.UNREACHABLE, *([UVICORN_START_FAILED, 1] if LONG else []))

        def _process(self, kafka: dict[str, Any], log: Any) -> subprocess.Popen[bytes]:
            proxy = {"PGHOST": "127.0.0.1", "PGPORT": str(self.cutter.port), "PGSSLMODE": "disable"}
            environ = shop.environ | proxy | {"STORM_KAFKA": json.dumps(kafka), "RUN_CONSUMER": "1"}
            command = [sys.executable, *shop.example.serve.split()]
            return subprocess.Popen(command, cwd=shop.folder, env=environ, stdout=log, stderr=log)

    chance, environ = random.Random(SEED), shop.bench.server.environ
    writer = OrderWriter(shop.bench, sized(50, 300), random.Random(chance.random()))
    accidents = ACCIDENTS if LONG else ("kill", "leave", "freeze", "kill", "cut_before", "cut_after")
    with CommitCutter(environ["PGHOST"], int(environ["PGPORT"])).running() as cutter:
        storm = ShopStorm(shop.bench, "classic", tmp_path, cutter, chance, size=3, accidents=accidents)
        try:
            writer.start()
            storm.begin()
            storm.calm()
            storm.drain(1)
            storm.blow(time.monotonic() + SECONDS)
            writer.finish(sized(1000, 30_000))
            storm.calm()
            storm.drain(len(writer.sent))
            codes = storm.end()
        finally:
            writer.stop()
            storm.destroy()
    assert faults(shop.bench, writer.sent) == (0, 0, 0, 0)
    assert set(codes) <= {0, -signal.SIGTERM}
    assert writer.repeated > 0
