"""The example with two services ends every order once, and its commands do what the guides say."""

from __future__ import annotations

import importlib
import json
import queue
import random
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

import psutil
import psycopg
import pytest

from fixtures.stack import Database, Stack
from support import pages
from support.example_services import ExampleService
from support.free_port import free_port
from support.kept_sessions import query
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ORDERS = 1000


@dataclass(frozen=True, slots=True)
class Example:
    """A copy of the example with databases, topics and groups of its own, and its modules."""

    service: ExampleService
    orders: ModuleType
    billing: ModuleType
    run: ModuleType

    @contextmanager
    def running(self) -> Iterator[None]:
        with ExitStack() as stack:
            for line in self.run.PROCESSES:
                stack.enter_context(self.service.running(f"outboxctl {line}"))
            yield


@pytest.fixture
def example(
    broker: Stack, new_database: Callable[[Stack], Database], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Example]:
    orders, billing = new_database(broker), new_database(broker)
    folder = tmp_path / "saga"
    shutil.copytree(pages.ROOT / "examples" / "saga", folder, ignore=shutil.ignore_patterns("__pycache__"))
    names = {"saga_orders": orders.name, "saga_billing": billing.name, "saga_copy": f"{billing.name}_copy"}
    names['f"saga_{service}"'] = f"dict(orders={orders.name!r}, billing={billing.name!r})[service]"
    names['"group.id"'] = '"session.timeout.ms": 6000, "group.id"'  # a killed member leaves sooner
    for path in folder.iterdir():
        text = path.read_text("utf-8")
        for old, new in names.items():
            text = text.replace(old, new)
        path.write_text(text, "utf-8")

    service = ExampleService(folder, orders)
    for name, value in service.environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    modules = ("orders", "billing", "run")
    try:
        yield Example(service, *map(importlib.import_module, modules))
    finally:
        for name in modules:
            sys.modules.pop(name, None)


def test_the_example_and_the_commands_of_the_guides_work(example: Example) -> None:
    printed = example.service.run("python run.py").splitlines()
    assert [line.partition(",")[0] for line in printed[:2]] == ["order 1 is paid", "order 2 is cancelled"]

    command = pages.code("how-to/operate/trace", "sh")[-1].replace("$id", printed[2].split()[-1])
    steps = [line.split("  key ")[0] for line in example.service.run(command).splitlines() if "|" not in line]
    assert steps == ["event OrderPlaced", "  job Expire", "    event BillExpired", "      event OrderState"]

    traced = json.loads(
        example.service.run("outboxctl -f orders.yaml trace --key 1 --inbox billing:saga --json")
    )
    assert {job["type"]: job["state"] for job in traced["jobs"]} == {
        "Expire": "cancelled",
        "PaymentReceived": "done",
    }

    test = pages.blocks(pages.read("how-to/write/testing").split("## End to end\n")[1])[0].text
    assert '"--settle", "60"' in test
    # With a day to wait, the test only ends if the audit returns as soon as the event is handled.
    (example.service.folder / "test_shop.py").write_text(test.replace('"60"', '"86400"'), "utf-8")
    with example.running():
        assert "1 passed" in example.service.run("pytest -q -p no:django")


def test_each_of_several_applications_has_its_own_processes_and_ports(example: Example) -> None:
    example.run.set_up()
    with pytest.raises(AssertionError, match="two applications are named orders"):
        example.service.run("outboxctl consume orders:app orders:app")

    port = free_port()
    with example.service.running(
        f"outboxctl consume orders:app billing:saga --listen 127.0.0.1:{port}"
    ) as parent:

        def ports() -> set[int]:
            sockets = (
                one for child in psutil.Process(parent.pid).children() for one in child.net_connections()
            )
            return {one.laddr.port for one in sockets if one.status == psutil.CONN_LISTEN}

        until(lambda: ports() == {port, port + 1, port + 2})
    assert parent.returncode == 0


@contextmanager
def killing_processes(example: Example) -> Iterator[list[int]]:
    """Run the services, and kill one of their worker processes every two seconds."""
    stop, killed = threading.Event(), []

    def kill() -> None:
        while not stop.wait(2):
            with suppress(psutil.Error, IndexError):
                parents = [
                    one for one in psutil.Process().children() if "outboxctl" in " ".join(one.cmdline())
                ]
                victim = random.choice([child for parent in parents for child in parent.children()])
                victim.kill()
                killed.append(victim.pid)

    thread = threading.Thread(target=kill)
    thread.start()
    try:
        yield killed
    finally:
        stop.set()
        thread.join()


def test_every_order_ends_paid_or_cancelled_although_processes_die_and_payments_are_last_minute(
    example: Example,
) -> None:
    orders, billing = example.orders, example.billing
    paid_in_time, paid_late, last_moment = set(), set(), set()
    planned, ended = queue.PriorityQueue(), threading.Event()

    def plan_payments() -> None:
        """Pay nine of ten bills, between 30 ms before and 10 ms after their deadline."""
        seen = set()
        with psycopg.connect(billing.DSN, autocommit=True) as conn:
            while not ended.wait(0.5):
                for order_id, due_at in conn.execute("SELECT order_id::int, due_at FROM bill"):
                    if order_id % 10 and order_id not in seen:
                        planned.put((due_at.timestamp() + random.uniform(-0.03, 0.01), order_id, due_at))
                    seen.add(order_id)

    def pay() -> None:
        with psycopg.connect(billing.DSN, autocommit=True) as conn:
            while not ended.is_set():
                with suppress(queue.Empty):
                    at, order_id, due_at = planned.get(timeout=0.1)
                    time.sleep(max(0, at - time.time()))
                    billing.saga.put(conn, "PaymentReceived", key=order_id, allow_autocommit=True)
                    seconds_left = due_at.timestamp() - time.time()
                    (paid_in_time if seconds_left > 0 else paid_late).add(order_id)
                    if 0 < seconds_left < 0.01:
                        last_moment.add(order_id)

    example.run.set_up()
    with example.running(), ThreadPoolExecutor(5) as threads:
        paying = [threads.submit(task) for task in (plan_payments, *[pay] * 4)]
        try:
            with killing_processes(example) as killed:
                for _ in range(ORDERS):
                    orders.place(total=5)
                    time.sleep(0.03)
            until(lambda: len(paid_in_time | paid_late) == ORDERS * 9 // 10, "all payments")
        finally:
            ended.set()
            for task in paying:
                task.result()

        closed = "SELECT id, total, state FROM order_copy WHERE state <> 'open' ORDER BY id"
        until(lambda: len(query(billing.DSN, closed)) == ORDERS, "the end of all orders", pause_seconds=0.5)
        until(lambda: not query(billing.DSN, "SELECT FROM inbox_job WHERE state <> 'done'"), "the last jobs")

    events = query(
        billing.DSN,
        "SELECT aggregate_id::int, event_type FROM outbox UNION ALL "
        "SELECT aggregate_id::int, event_type FROM outbox_history",
    )
    paid, expired, refunded = (
        sorted(order for order, kind in events if kind == wanted)
        for wanted in ("BillPaid", "BillExpired", "RefundRequested")
    )
    print(f"{len(killed)} kills; in time {len(paid_in_time)}, by under 10 ms {len(last_moment)}")
    assert all((killed, last_moment, paid_late))
    assert sorted(paid + expired) == list(range(1, ORDERS + 1))
    assert paid_in_time <= set(paid)
    assert sorted(paid + refunded) == sorted(paid_in_time | paid_late)

    expected = [(order, 5, "paid" if order in paid else "cancelled") for order in range(1, ORDERS + 1)]
    assert query(orders.DSN, "TABLE orders ORDER BY id") == expected == query(billing.DSN, closed)
