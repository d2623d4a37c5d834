"""The read model of docs/how-to/consume/read-model.md equals its source after a load and each rebuild."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from math import inf
from pathlib import Path

import pytest
import yaml

from fixtures.relay import NewRelayed, Relayed
from fixtures.stack import Database, Stack
from support import pages
from support.example_services import ExampleService
from support.kept_sessions import query
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGE = "how-to/consume/read-model"
STATES, PSYCOPG, SQLALCHEMY, DJANGO, SEARCH = pages.code(PAGE, "python")
SOURCE_TABLES, COPY_TABLES = pages.code(PAGE, "sql")
REBUILD, AWAIT_SECOND = pages.code(PAGE, "sh")
LOADERS = {
    "psycopg": f"import psycopg\n{PSYCOPG}\nload(psycopg.connect(), AFTER)",
    "SQLAlchemy": f"""
from sqlalchemy import create_engine, orm
class Base(orm.DeclarativeBase): pass
class Product(Base):
    __tablename__ = "product"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str]
{SQLALCHEMY}
load(orm.Session(create_engine("postgresql+psycopg://")), AFTER)
""",
    "Django": f"""
import os, django.conf, django.db.models as models
database = {{"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}}
django.conf.settings.configure(DATABASES={{"default": database}})
django.setup()
class Product(models.Model):
    name = models.TextField()
    class Meta: app_label, db_table = "shop", "product"
{DJANGO}
load(AFTER)
""",
}
CHANGES = (
    "UPDATE product SET name = md5(name) WHERE id = %s RETURNING id",
    "DELETE FROM product WHERE id = %s RETURNING id",
    "INSERT INTO product VALUES (%s, 'again') ON CONFLICT DO NOTHING RETURNING id",
)


@contextmanager
def changing_rows(relayed: Relayed, loaded: list[int]) -> Iterator[None]:
    """Update, delete and insert rows where the load is, in transactions that stay open for a moment."""
    stop, guide = threading.Event(), {}
    exec(STATES + PSYCOPG, guide)

    def change() -> None:
        with relayed.connect() as conn:
            while not stop.is_set():
                with conn.transaction():
                    changed = conn.execute(
                        random.choice(CHANGES), (loaded[-1] + random.randrange(-200, 1500),)
                    )
                    if ids := [row[0] for row in changed]:
                        guide["publish"](conn, random.choice([ids, list(map(str, ids))]))
                    stop.wait(0.01)

    with ThreadPoolExecutor(2) as threads:
        writers = [threads.submit(change) for _ in range(2)]
        try:
            yield
        finally:
            stop.set()
    for writer in writers:
        writer.result()


def load_with_a_kill(relayed: Relayed, program: str, environ: dict[str, str], rows: int) -> None:
    loaded = [0]

    def load(kill_after: float) -> int:
        command = [sys.executable, "-c", f"AFTER = {loaded[-1]}\n{STATES}{program}"]
        with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE) as loader:
            for line in loader.stdout:
                loaded.append(int(line))
                if loaded[-1] > kill_after:
                    loader.kill()
        return loader.returncode

    with changing_rows(relayed, loaded):
        with relayed.connect() as conn, conn.transaction():  # the loader cannot finish before it is killed
            conn.execute("SELECT FROM product WHERE id > %s LIMIT 1 FOR UPDATE", (rows * 3 // 4,))
            assert load(kill_after=rows // 4) == -9
        assert load(kill_after=inf) == 0
    assert loaded == sorted(loaded)


@pytest.mark.parametrize(("loader", "rows"), [("psycopg", 100_000), ("SQLAlchemy", 6000), ("Django", 6000)])
def test_the_model_equals_its_source_after_an_interrupted_load_and_after_rebuilds(
    new_relayed: NewRelayed,
    relay_servers: Stack,
    new_database: Callable[[Stack], Database],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    loader: str,
    rows: int,
) -> None:
    relayed = new_relayed(**yaml.safe_load(pages.code(PAGE, "yaml")[0]))
    search = ExampleService(tmp_path, new_database(relay_servers))
    with relayed.connect() as conn:
        source, topic = conn.info.dbname, relayed.definition.kafka.topic_of("product_state")
        conn.execute(f"{SOURCE_TABLES} CREATE TABLE product (id bigint PRIMARY KEY, name text)".encode())
        conn.execute("INSERT INTO product SELECT n, n FROM generate_series(1, %s) AS n", (rows,))

    def install(module: str, name: str, table: str, options: str = "") -> None:
        program = SEARCH.replace('"kafka:9092"', f'"{relay_servers.kafka}", "group.id": "{topic}.{name}"')
        program = program.replace("dbname=search", f"dbname={search.database.name}").replace(
            '"search"', f'"{name}"'
        )
        program = program.replace("shop.event.product_state", topic).replace("product_copy", table)
        (tmp_path / f"{module}.py").write_text(
            program.replace('"ProductState"', f'"ProductState"{options}'), "utf-8"
        )

    def await_equality() -> None:
        expected = query(relay_servers.conninfo(source), "TABLE product ORDER BY id")
        until(
            lambda: query(search.database.conninfo, "TABLE product_search ORDER BY id") == expected,
            pause_seconds=2,
        )

    def execute(statements: str) -> None:
        with search.database.connect() as conn:
            conn.execute(statements.encode())

    install("search", "search", "product_copy")
    execute(COPY_TABLES)
    search.run("outboxctl inbox init search:app")
    relayed.start()
    with search.running("outboxctl consume search:app"):
        environ = os.environ | relay_servers.environ | {"PGDATABASE": source}
        load_with_a_kill(relayed, LOADERS[loader], environ, rows)
        await_equality()
    if loader != "psycopg":
        return

    search.run(f"{REBUILD.strip()} --yes")
    execute("TRUNCATE product_copy")
    with search.running("outboxctl consume search:app"):
        await_equality()

        table, view = COPY_TABLES.replace("product_copy", "product_copy_2").splitlines()
        execute(table)
        install("search_2", "search-2", "product_copy_2", ', distinct_from=["search"]')
        monkeypatch.setenv("OUTBOX_FILE", str(relayed.path))
        with search.running("outboxctl consume search_2:app"):
            search.run(AWAIT_SECOND)
        execute(view.replace("CREATE", "CREATE OR REPLACE"))
        await_equality()
