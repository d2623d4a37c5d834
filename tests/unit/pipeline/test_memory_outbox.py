"""With a MemoryOutbox, an application's tests run on SQLite and are refused what production refuses."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy.orm import Session

from outbox_consumers import claim
from outbox_pipeline import outbox
from outbox_pipeline.testing import MemoryOutbox
from support import pages

ORDER: dict[str, Any] = {"aggregate_type": "order", "aggregate_id": 42, "event_type": "OrderPlaced"}
SETTINGS = """
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "outbox_pipeline.frameworks.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
OUTBOX = {"DEFINITION": "outbox.yaml", "CONSUMERS": ["shop:app"]}
"""
SHOP = f"""
from django.db import connection
from outbox_consumers import Consumer
from outbox_pipeline import outbox

app = Consumer("billing", kafka={{"bootstrap.servers": "nowhere"}}, topics=["orders"], sessions=connection)

@app.handler("OrderPlaced")
def write_invoice(connection, event):
    place_order(event.data["total"])

def place_order(total):
    outbox.add(connection, {{"total": total}}, **{ORDER})
"""
EXISTING_TESTS = """
from django.db import connection, transaction
from django.test import TransactionTestCase
from outbox_consumers import Event
from shop import outbox, place_order, write_invoice

class ExistingTests(TransactionTestCase):
    def test_atomic_is_needed(self):
        self.assertRaisesRegex(outbox.UsageError, "outside a transaction", place_order, 5)
        with transaction.atomic():
            write_invoice(connection, Event("OrderPlaced", {"total": 5}, key="42"))
"""


@pytest.fixture
def engine() -> sqlalchemy.Engine:
    options = {"check_same_thread": False}
    return sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool, connect_args=options)


@pytest.fixture
def session(engine: sqlalchemy.Engine) -> Iterator[Session]:
    with Session(engine) as session, session.begin():
        yield session


def test_innermost_of_nested_in_memory_test_outboxes_collects_events_from_all_threads(
    session: Session,
) -> None:
    with MemoryOutbox() as outer, ThreadPoolExecutor() as pool:
        with MemoryOutbox() as inner:
            first_id = pool.submit(lambda: outbox.add(session, {}, **ORDER)).result()
        later_ids = outbox.add_many(session, (outbox.event(number, **ORDER) for number in range(2)))

    with pytest.raises(outbox.UsageError, match=r"sqlite, not PostgreSQL.*MemoryOutbox"):
        outbox.add(session, {}, **ORDER)
    assert [event.id for event in inner.events] == [first_id]
    assert [event.id for event in outer.events] == later_ids


def test_in_memory_test_outbox_deduplicates_by_key_until_its_events_are_cleared(session: Session) -> None:
    with MemoryOutbox() as memory:
        assert outbox.add(session, {}, **ORDER, dedup_key="request") is not None
        assert outbox.add(session, {}, **ORDER, dedup_key="request") is None
        memory.events.clear()
        assert outbox.add(session, {}, **ORDER, dedup_key="request") is not None


def test_memory_outbox_rejects_the_same_mistakes_as_postgres(
    engine: sqlalchemy.Engine, session: Session
) -> None:
    with MemoryOutbox() as memory, engine.connect() as conn:
        with pytest.raises(outbox.EventError):
            outbox.add(session, {"total": float("nan")}, **ORDER)
        with pytest.raises(outbox.EventError):
            outbox.add_many(session, [outbox.event({}, **ORDER), outbox.event(object(), **ORDER)])
        with pytest.raises(outbox.UsageError, match="has no transaction"):
            outbox.add(Session(engine), {}, **ORDER)
        with pytest.raises(outbox.UsageError, match="autocommit mode"):
            outbox.add(conn.execution_options(isolation_level="AUTOCOMMIT"), {}, **ORDER)
        with pytest.raises(outbox.UsageError, match="sqlite, not PostgreSQL"):
            claim(session, "billing", "1")
    assert memory.events == []


@pytest.mark.parametrize("runner", ["django test", "pytest"])
def test_testing_guide_examples_work_in_a_django_project_on_sqlite(tmp_path: Path, runner: str) -> None:
    section = pages.read("how-to/write/testing").split("## Without PostgreSQL\n")[1]
    with_pytest, switch, with_django = (block.text for block in pages.blocks(section)[:3])
    if runner == "pytest":
        modules = {"settings": SETTINGS, "test_shop": with_pytest + EXISTING_TESTS}
    else:
        modules = {"settings": SETTINGS + switch, "test_shop": with_django + EXISTING_TESTS}
    for name, text in (modules | {"shop": SHOP}).items():
        (tmp_path / f"{name}.py").write_text(text, "utf-8")

    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    environ["DJANGO_SETTINGS_MODULE"] = "settings"
    command = [sys.executable, "-m", *runner.split()]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 passed" in done.stdout or "Ran 2 tests" in done.stderr
