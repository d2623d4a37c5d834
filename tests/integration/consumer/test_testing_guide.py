"""The tests of docs/how-to/write/testing.md pass in a pytest of their own, with PostgreSQL only."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from uuid_utils.compat import uuid7

from fixtures.stack import Database
from outbox_connectors.definition import Payload
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import UsageError
from outbox_consumers import claim
from outbox_consumers.inbox import schema
from outbox_pipeline import outbox
from outbox_pipeline.frameworks import ddl
from outbox_pipeline.provision import tables
from outbox_pipeline.testing import MemoryOutbox, written
from support import pages
from support.waiting import PATIENCE_SECONDS

DEFINITION = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {})

COMMON = """
from outbox_consumers import Consumer
from outbox_pipeline import outbox

def consumer(**database):
    return Consumer("billing", kafka={"bootstrap.servers": "nowhere"}, topics=["orders"], **database)

ORDER = {"aggregate_type": "order", "aggregate_id": 42, "event_type": "OrderPlaced"}
"""
MAPPED = """
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

class Base(DeclarativeBase):
    pass

class Invoice(Base):
    __tablename__ = "invoice"
    total: Mapped[int] = mapped_column(primary_key=True)
"""
# By the guide's heading: the module `shop`, and conftest.py. Handlers write an event of their own too.
PROJECTS = {
    "Django": (
        """
from django.db import connection, models, transaction

class Invoice(models.Model):
    total = models.IntegerField(primary_key=True)

    class Meta:
        app_label, db_table = "shop", "invoice"

@transaction.atomic
def place_order(total):
    outbox.add(connection, {"total": total}, **ORDER)

app = consumer(sessions=connection)

@app.handler("OrderPlaced")
def placed(connection, event):
    Invoice.objects.create(total=event.data["total"])
    outbox.add(connection, {}, **ORDER)
""",
        """
import os, pytest
from django.conf import settings

database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
settings.configure(DATABASES={"default": database})

@pytest.fixture(scope="session")
def django_db_setup():
    pass
""",
    ),
    "SQLAlchemy": (
        MAPPED
        + """
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

engine = create_engine("postgresql+psycopg2://")

def place_order(session, total):
    with session.begin():
        outbox.add(session, {"total": total}, **ORDER)

app = consumer(sessions=sessionmaker(engine))

@app.handler("OrderPlaced")
def placed(session, event):
    outbox.add(session, {}, **ORDER)
    session.add(Invoice(total=event.data["total"]))
""",
        "",
    ),
    "SQLAlchemy with asyncio": (
        MAPPED
        + """
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

engine = create_async_engine("postgresql+asyncpg://")

async def place_order(session, total):
    async with session.begin():
        await outbox.add_async(session, {"total": total}, **ORDER)

app = consumer(sessions=async_sessionmaker(engine))

@app.handler("OrderPlaced")
async def placed(session, event):
    await outbox.add_async(session, {}, **ORDER)
    session.add(Invoice(total=event.data["total"]))
""",
        "import pytest\n\n@pytest.fixture\ndef anyio_backend():\n    return 'asyncio'\n",
    ),
    "psycopg": (
        """
app = consumer()

@app.handler("OrderPlaced")
def placed(conn, event):
    conn.execute("INSERT INTO invoice VALUES (%s)", [event.data["total"]])
""",
        "",
    ),
}
VIEWS = """
from contextlib import suppress
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path
from outbox_consumers import Consumer
from outbox_pipeline import outbox

app = Consumer("billing", kafka={"bootstrap.servers": "x"}, topics=["shop.event.order"], sessions=connection)
calls = []

@transaction.atomic
def add(event_type, total, aggregate="order"):
    outbox.add(connection, {"total": total}, event_type=event_type, aggregate_type=aggregate, aggregate_id=1)

@transaction.atomic
def place_order(request, total):
    add("OrderViewed", total)
    add("OrderPlaced", total)
    add("OrderPlaced", 90, "other")
    with suppress(LookupError), transaction.atomic():
        add("OrderPlaced", 91)
        raise LookupError
    return HttpResponse()

urlpatterns = [path("<int:total>", place_order), path("", lambda request: HttpResponse())]

@app.handler("OrderPlaced")
def placed(connection, event):
    calls.append(event.data["total"])
    add("OrderBilled", 100 // event.data["total"])

@app.handler("OrderBilled")
def billed(connection, event):
    connection.cursor().execute("INSERT INTO invoice VALUES (%s)", [event.data["total"]])

def invoices():
    with connection.cursor() as cursor:
        cursor.execute("SELECT total FROM invoice ORDER BY 1")
        return [total for (total,) in cursor]
"""
VIEW_TESTS = {
    "pytest": """
import pytest
from shop import add, calls, invoices

def test_each_event_once(db, client):
    calls.clear()
    client.post("/5")
    assert invoices() == [20]
    client.post("/4")
    assert (invoices(), calls) == ([20, 25], [5, 4])

def test_a_failing_handler(db, client):
    with pytest.raises(ZeroDivisionError):
        client.post("/0")
    client.post("/5")
    assert invoices() == [20]

def test_without_a_request(db, deliver_events):
    add("OrderPlaced", 5)
    deliver_events()
    assert invoices() == [20]

def test_without_a_database(client):
    assert client.get("/").status_code == 200

def test_with_commits(transactional_db, client):
    client.post("/5")
    assert invoices() == [20]
""",
    "TestCase": """
import contextlib
from django.test import TestCase
from shop import invoices

class OrderTests(TestCase):
    def setUp(self):
        self.enterContext(deliver_events())

    def test_an_order_is_billed(self):
        self.client.post("/5")
        assert invoices() == [20]
""",
}


def migrate(database: Database, payload: Payload = Payload.JSONB) -> None:
    """Create the tables as a migration of long ago did."""
    with database.connect() as conn:
        for statement in tables.ddl(replace(DEFINITION.outbox, payload=payload), date(2026, 11, 29)):
            conn.execute(statement)
        schema.apply(conn, schema.steps())
        conn.execute("CREATE TABLE invoice (total int PRIMARY KEY)")


def example_under(heading: str) -> str:
    return pages.blocks(pages.read("how-to/write/testing").split(f"## {heading}\n")[1])[0].text


def run_pytest(database: Database, folder: Path, modules: dict[str, str]) -> str:
    """Write the modules and run their tests, which must pass. Return the output."""
    for name, text in modules.items():
        (folder / f"{name}.py").write_text(text)
    at = conninfo_to_dict(database.conninfo)
    names = {"PGHOST": "host", "PGPORT": "port", "PGUSER": "user", "PGPASSWORD": "password"}
    environ = {name: str(at[key]) for name, key in (names | {"PGDATABASE": "dbname"}).items()}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--tb=short"],
        cwd=folder,
        env={name: value for name, value in os.environ.items() if not name.startswith("PYTEST")} | environ,
        capture_output=True,
        text=True,
        timeout=PATIENCE_SECONDS,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("runner", VIEW_TESTS)
def test_the_documented_test_fixture_runs_handlers_after_each_django_request(
    database: Database, tmp_path: Path, runner: str
) -> None:
    migrate(database)
    fixture = example_under("Run the handlers after each request")
    conftest = PROJECTS["Django"][1] + "settings.ROOT_URLCONF, settings.SECRET_KEY = 'shop', 'secret'\n"
    tests = VIEW_TESTS[runner]
    if runner == "pytest":
        conftest += fixture
    else:
        tests += fixture.replace("@pytest.fixture(autouse=True)", "@contextlib.contextmanager")

    output = run_pytest(database, tmp_path, {"shop": VIEWS, "conftest": conftest, "test_shop": tests})
    assert f"{tests.count('def test_')} passed" in output


@pytest.mark.slow
@pytest.mark.parametrize("heading", PROJECTS)
def test_the_testing_guide_examples_pass_and_commit_nothing(
    database: Database, tmp_path: Path, heading: str
) -> None:
    migrate(database)
    shop, conftest = PROJECTS[heading]
    files = {"shop": COMMON + shop, "conftest": conftest, "test_shop": example_under(heading)}
    assert "1 passed" in run_pytest(database, tmp_path, files)
    with database.connect() as conn:
        left = "SELECT FROM invoice UNION ALL SELECT FROM inbox UNION ALL SELECT FROM outbox"
        assert conn.execute(left.encode()).fetchall() == []


@pytest.fixture
def outbox_dsn(database: Database) -> str:
    migrate(database)
    return database.conninfo


def test_the_pytest_database_fixture_does_not_lock_an_existing_inbox_table(
    database: Database, outbox_connection: psycopg.Connection[Any]
) -> None:
    with psycopg.connect(database.conninfo, options="-c lock_timeout=1s") as other:
        assert claim(other, "billing", uuid7())


@pytest.mark.parametrize(("kind", "payload"), [(Payload.JSONB, {"a": [1, "ü"]}), (Payload.BYTEA, b"\0\xff")])
def test_the_test_helper_for_written_events_returns_what_was_added_to_the_outbox(
    database: Database, kind: Payload, payload: object
) -> None:
    with psycopg.connect(database.conninfo) as conn, pytest.raises(UsageError, match="no table public"):
        written(conn)
    migrate(database, kind)
    fields: Any = {"aggregate_type": "order", "aggregate_id": "1", "event_type": "Placed"}
    moment = datetime(2026, 11, 29, 1, 2, 3, 456789, UTC)
    added = [
        outbox.event(payload, occurred_at=moment, headers={"tenant": 7}, correlation_id="c", **fields),
        outbox.event(None, occurred_at=moment, event_version=2, **fields),
    ][::-1]
    with psycopg.connect(database.conninfo, options="-c TimeZone=Asia/Tokyo") as conn:
        outbox.add_many(conn, added)
        assert written(conn) == added


def test_the_in_memory_test_outbox_captures_the_same_events_as_the_real_table(database: Database) -> None:
    order: dict[str, Any] = {"aggregate_type": "order", "aggregate_id": 42, "event_type": "OrderPlaced"}
    with psycopg.connect(database.conninfo) as conn, MemoryOutbox() as memory:
        conn.execute(ddl.outbox_script(DEFINITION).encode())
        for _ in range(2):
            outbox.add(conn, {"customer": uuid7()}, **order, headers={"tenant": 1}, dedup_key="request")
        outbox.add(conn, outbox.JsonText("[1]"), **order, headers={}, correlation_id="")
        outbox.add_many(conn, [outbox.event(None, **order, causation_id="cause")])

        assert len(memory.events) == 3
        assert memory.events == written(conn)
