"""What each earlier format has stored about handlers still prevents repeated effects after an upgrade."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from fixtures.consumer import Bench, new_program, write_effect
from outbox_consumers import Consumer, inbox_script
from outbox_consumers.errors import InboxUnusable
from support import previous_release
from support.harness import PROGRAM
from support.named_application import ApplicationCommands

APPLICATION = """
import os
from outbox_consumers import Consumer

name, *types = os.environ["HANDLERS"].split()
kafka = {"bootstrap.servers": os.environ["BENCH_KAFKA"], "group.id": os.environ["BENCH_TOPIC"] + "." + name}
app = Consumer(name, kafka=kafka, topics=[os.environ["BENCH_TOPIC"]], dsn=os.environ["BENCH_DSN"])
app.ignore(*{"Placed", "Paid"}.difference(types))

def handle(conn, event):
    conn.execute("INSERT INTO effect (event_id, consumer) VALUES (%s, 'billing')", (event.id,))
    if event.data["last"]:
        app.stop()

for event_type in types:
    app.handler(event_type)(handle)
"""


@pytest.fixture(scope="module", params=[2, 3], ids="format {}".format)  # format 1 has no such history
def old_packages(request, tmp_path_factory) -> list[Path]:
    return previous_release.extract(tmp_path_factory.mktemp("old"), previous_release.FORMATS[request.param])


@pytest.fixture
def old(bench: Bench, old_packages: list[Path], tmp_path: Path) -> Callable[..., None]:
    """Run a command of the old release, on a consumer that is given as its name and types."""
    (tmp_path / "billing.py").write_text(APPLICATION, "utf-8")
    environ = os.environ | bench.environ | {"PYTHONPATH": os.pathsep.join(map(str, old_packages))}

    def run(handlers: str, line: str) -> None:
        command = [sys.executable, PROGRAM, *line.split()]
        subprocess.run(command, cwd=tmp_path, env=environ | {"HANDLERS": handlers}, check=True)

    bench.run("DROP TABLE inbox_group, inbox_position")
    run("shop Placed", "inbox init billing:app")
    send(bench, "Paid", "Placed")
    run("shop Placed Paid", "consume billing:app")
    return run


def send(bench: Bench, *types: str) -> None:
    for event_type in types:
        bench.send({"n": 0, "last": event_type == types[-1]}, kind=event_type)
    bench.flush()


def release(bench: Bench, name: str, *types: str, **options) -> Consumer:
    new_program()
    app = bench.app(name)
    for event_type in types:
        app.handler(event_type, **options)(write_effect)
    app.ignore(*{"Placed", "Paid"}.difference(types))
    return app


@pytest.mark.parametrize("by_migration", [True, False])
def test_a_handler_that_was_removed_before_the_upgrade_cannot_reappear_in_another_consumer(
    bench: Bench, old, on_app: ApplicationCommands, by_migration: bool
) -> None:
    send(bench, "Placed")
    old("shop Placed", "consume billing:app")

    for _ in range(2):
        bench.run(inbox_script()) if by_migration else on_app(bench.app(), "inbox init billing:app")
        send(bench, "Placed")
        bench.catch_up(release(bench, "shop", "Placed"))
        assert "could apply these events twice" in on_app(
            release(bench, "pay", "Paid"), "check billing:app", 5
        )

    on_app(release(bench, "pay", "Paid", distinct_from=["shop"]), "check billing:app")
    bench.applied_once()


def test_a_handler_that_was_split_off_before_the_upgrade_stays_with_its_new_consumer(
    bench: Bench, old, on_app: ApplicationCommands
) -> None:
    old("pay Paid", "inbox rename billing:app --from shop --split")
    bench.run(inbox_script())

    assert "which pay has taken over" in on_app(
        release(bench, "shop", "Placed", "Paid"), "check billing:app", 5
    )
    for name, event_type in ("pay", "Paid"), ("shop", "Placed"):
        send(bench, event_type)
        bench.catch_up(release(bench, name, event_type))
    bench.applied_once()


def test_state_in_a_later_format_stops_only_the_consumers_that_depend_on_it(bench: Bench) -> None:
    for name, event_type in ("pay", "Paid"), ("shop", "Placed"):
        send(bench, event_type)
        bench.catch_up(release(bench, name, event_type))
    bench.run("UPDATE inbox_group SET format = 99 WHERE consumer = 'pay'")

    for app in release(bench, "pay", "Paid"), release(bench, "new", "Paid"):
        with pytest.raises(InboxUnusable, match="format 99"):
            app.run()
    send(bench, "Placed")
    bench.catch_up(release(bench, "shop", "Placed"))
