"""One connector from its creation to a new start, as its guide describes, with Connect's default settings."""

from __future__ import annotations

import json
import os
import re
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import pytest

from fixtures.existing_outbox import ExistingOutbox
from fixtures.stack import TEST_STACK, Database, Stack, in_use, run, running_stack
from local_stack import tuning
from outbox_connectors.connector.record_format import JSON_CONVERTER
from outbox_connectors.errors import ExitCode
from support import pages
from support.waiting import PATIENCE_SECONDS, until

GUIDE = "how-to/existing/register-connectors"
FIRST, CHANGE, START_AGAIN, FROM_CI, FROM_TEMPLATE = pages.code(GUIDE, "sh")
CREATE_TABLE, ADD_TABLE, ADD_SIGNAL_TABLE, SEND_SIGNAL = pages.code(GUIDE, "sql")
ROLE = "inventory_reader"  # the stack admits the guide's role only to the database shop
REGISTER = "outboxctl connectors register --file inventory.json --wait 0"

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def stack() -> Iterator[Stack]:
    """A stack of its own, whose worker stores offsets once a minute. The test starts that worker."""
    name = f"{TEST_STACK}-defaults"
    with mock.patch.dict(os.environ, {tuning.CONNECT_DEFAULTS: "1"}), in_use(name):
        run(name, "reset")  # the names of the guide must be unused
        run(name, "up", "postgres", "kafka")
        yield running_stack(name)


@pytest.fixture
def database(stack: Stack, new_database: Callable[[Stack], Database]) -> Database:
    return new_database(stack)


def run_shell(script: str, exits: int = 0) -> str:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-ec", script],
        env=os.environ | {"PATH": path},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=3 * PATIENCE_SECONDS,
        check=False,
    )
    print(f"$ {script}\n{done.stdout}")
    assert done.returncode == exits
    assert os.environ["OUTBOX_CDC_PASSWORD"] not in done.stdout
    return done.stdout


def printed(text: str, label: str) -> str:
    return text.partition(label)[2].splitlines()[0]


@dataclass(slots=True)
class Life:
    servers: ExistingOutbox
    config: dict[str, str]
    rows: int = 0

    def execute(self, statements: str) -> None:
        with self.servers.database.connect() as conn:
            conn.execute(statements.replace("shop_cdc", ROLE).encode())

    def edit(self, change: dict[str, str]) -> None:
        self.config |= change
        Path("inventory.json").write_text(json.dumps({"name": "inventory", "config": self.config}), "utf-8")

    def write(self) -> None:
        self.rows += 1
        self.servers.sql("INSERT INTO inventory VALUES (%s, 1)", str(self.rows))

    def await_rows(self, table: str, count: int) -> None:
        """Wait until exactly `count` different rows have arrived."""

        def have_arrived() -> bool:
            self.servers.reader.follow(re.compile(r"inventory\.public\..*"))
            self.servers.records += self.servers.reader.read(0.5)
            keys = {record.key for record in self.servers.records if record.topic.endswith(table)}
            return len(keys) == count

        until(have_arrived, f"{count} rows of {table}")

    def await_new_row(self) -> None:
        self.write()
        self.await_rows("inventory", self.rows)


@pytest.mark.timeout(900)
def test_connector_guide_works_from_registration_to_deletion_and_recreation(
    existing: ExistingOutbox, stack: Stack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "checkout").mkdir()
    monkeypatch.chdir(tmp_path / "checkout")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    life = Life(existing, json.loads(pages.code(GUIDE, "json")[0])["config"])

    create(life, stack)
    change(life)
    add_a_table(life)
    assert os.listdir() == ["inventory.json"]
    assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.glob("state/*/*/*.json")} == {0o600}

    deploy_again(life)
    start_again(life)
    existing.client.delete("inventory")


def create(life: Life, stack: Stack) -> None:
    password = os.environ["OUTBOX_CDC_PASSWORD"]
    life.execute(f"CREATE ROLE shop_cdc LOGIN REPLICATION PASSWORD '{password}'; {CREATE_TABLE}")
    life.edit({"database.hostname": os.environ["PGHOST"], "database.port": os.environ["PGPORT"]})
    life.edit({"database.dbname": life.servers.database.name, "database.password": password})
    life.edit({"database.user": ROLE})
    life.write()

    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(stack.start, "connect")
        said = run_shell(f"{FIRST.strip()} --wait {PATIENCE_SECONDS}")
        worker.result()
    assert "inventory: created; its task is running" in said
    assert "nothing to change" in run_shell(FIRST)
    life.await_new_row()


def change(life: Life) -> None:
    life.edit({"max.batch.size": "1000", "database.hostname": "localhost"})
    undo = printed(run_shell(CHANGE), "To restore it, run: ")
    assert "--accept-change" not in undo
    life.await_new_row()

    run_shell(f"{undo} --wait 0")
    assert "max.batch.size" not in (life.servers.client.config("inventory") or {})
    life.await_new_row()

    life.edit({"value.converter": JSON_CONVERTER})
    assert "--accept-change" in run_shell(f"{REGISTER} --force", ExitCode.REFUSED)
    assert printed(run_shell(f"{REGISTER} --accept-change"), "To restore it, run: ").endswith(
        "--accept-change"
    )
    life.await_new_row()


def add_a_table(life: Life) -> None:
    create_table, _, publish = ADD_TABLE.partition("\n")
    life.execute(create_table)
    life.execute("INSERT INTO suppliers VALUES (1), (2)")
    life.edit({"table.include.list": "public.inventory,public.suppliers"})
    assert "which publication inventory does not include" in run_shell(
        f"{REGISTER} --dry-run", ExitCode.REFUSED
    )

    life.execute(publish + ADD_SIGNAL_TABLE)
    life.edit({"signal.data.collection": "public.debezium_signal"})
    said = run_shell(FIRST)
    assert "adds public.suppliers, which publication inventory already includes" in said
    assert "take a snapshot to deliver the existing rows" in said

    life.execute("INSERT INTO suppliers VALUES (3)")
    life.execute(SEND_SIGNAL)
    life.await_rows("suppliers", 3)


def deploy_again(life: Life) -> None:
    assert "nothing to change" in run_shell(f"mkdir debezium; cp inventory.json debezium\n{FROM_CI}")

    variables = {
        "name": "inventory",
        "database.hostname": "${DB_HOST}",
        "database.password": "${DB_PASSWORD}",
    }
    Path("inventory.json.template").write_text(json.dumps(life.config | variables), "utf-8")
    export = 'export DB_HOST=localhost DB_PASSWORD="$OUTBOX_CDC_PASSWORD"'
    assert "nothing to change" in run_shell(f"{export}\n{FROM_TEMPLATE}")


def start_again(life: Life) -> None:
    life.await_new_row()
    life.servers.records.clear()
    run_shell(f"{START_AGAIN.strip()} --wait 0")
    life.await_rows("inventory", life.rows)
    life.await_new_row()

    # The slot is kept, so a namesake resumes.
    run_shell("outboxctl connectors delete inventory --yes")
    life.write()
    assert "inherits the stored offset" in run_shell(REGISTER, ExitCode.WARNING)
    life.await_new_row()

    # Without the slot it would skip a row.
    run_shell("outboxctl connectors delete inventory --yes")
    drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active"
    until(lambda: life.servers.sql(drop), "the slot's release")
    life.write()
    step = printed(run_shell(REGISTER, ExitCode.CRITICAL), "run: ")
    assert printed(run_shell(REGISTER, ExitCode.CRITICAL), "run: ") == step

    # Where only Connect can be reached, the loss cannot be known, but the step works.
    without_database = "export OUTBOX_PG_ADMIN_LOCALHOST_$PGPORT='host=127.0.0.1 port=1'"
    assert "connectors offsets show" in run_shell(f"{without_database}\n{REGISTER}", ExitCode.WARNING)
    run_shell(f"{without_database}\n{step} --wait 0")
    life.await_new_row()
