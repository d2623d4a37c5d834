"""The Celery guide, followed in the Django example with RabbitMQ: each order is billed once."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from textwrap import indent
from typing import Any
from uuid import uuid4

import psutil
import pytest

from fixtures.rabbitmq import ToRabbitMQ
from fixtures.stack import Database, Stack, running_stack
from support import example_services, pages
from support.example_services import ExampleService
from support.kept_sessions import query
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.needs("rabbitmq")

PAGE = "how-to/consume/celery"
TASK = "invoice-task"
CELERY_APP = """
import os
from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")
app = Celery("config")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
"""
SETTINGS = """
CELERY_BROKER_URL = {url!r}.replace("@", ":" + os.environ["OUTBOX_RABBITMQ_PASSWORD"] + "@")
CELERY_WORKER_CONCURRENCY = 1
CELERY_WORKER_ENABLE_REMOTE_CONTROL = False
"""
# Sequences are not rolled back, so `attempt` counts all inserts. The 2nd fails; the 4th and 6th hang.
DISTURB = """
CREATE SEQUENCE attempt;
CREATE FUNCTION disturb() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    CASE nextval('attempt')
        WHEN 2 THEN RAISE 'a passing failure';
        WHEN 4, 6 THEN PERFORM pg_advisory_xact_lock(currval('attempt'));
        ELSE NULL;
    END CASE;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER disturb AFTER INSERT ON orders_invoice INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION disturb();
SELECT pg_advisory_lock(4), pg_advisory_lock(6)
"""
HANGING = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"


class Project:
    """The Django example with the code of the guide's first section."""

    def __init__(self, service: ExampleService, broker_url: str) -> None:
        self.service = service
        blocks = pages.blocks(pages.read(PAGE).replace("ticketshop", service.database.name))
        self.commands = [line for block in blocks if block.language == "sh" for line in block.commands()]
        code = [block.text for block in blocks if block.language == "python"]
        self._view, self._consumer, self._task, self._handler, settings = code

        self._write("orders/billing.py", self._consumer)
        self._write("config/celery.py", CELERY_APP)
        self._write("config/__init__.py", "from config.celery import app")
        with (service.folder / "config/settings.py").open("a") as file:
            file.write(SETTINGS.format(url=broker_url) + settings)

    def hand_over(self) -> None:
        self._write("orders/tasks.py", self._task)
        self._write("orders/billing.py", self._consumer.split("@billing.handler")[0] + self._handler)
        now = datetime.now(UTC).isoformat()
        self.commands = [line.replace("2026-03-01T08:00Z", now) for line in self.commands]

    def command(self, words: str) -> str:
        """Return the guide's first command with these words."""
        return next(line for line in self.commands if words in line).removesuffix("&")

    def place_orders(self, count: int) -> None:
        program = f"for total in range({count}):\n{indent(self._view, '    ')}"
        self.service.run(f"python manage.py shell -c {shlex.quote(program)}")

    def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        return query(self.service.database.conninfo, statement, *values)

    def await_ids(self, name: str, count: int) -> None:
        until(lambda: len(self.query("SELECT FROM inbox WHERE consumer = %s", name)) == count)

    def audit_tasks(self, code: int) -> str:
        done = subprocess.run(
            [*self.command("--consumer").split(), "--settle", "0"],
            cwd=self.service.folder,
            env=self.service.environ,
            capture_output=True,
            text=True,
            timeout=PATIENCE_SECONDS,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    @contextmanager
    def worker(self) -> Iterator[int]:
        """Run a worker, and kill all its processes with SIGKILL afterwards."""
        command = self.command("celery -A").split()
        with subprocess.Popen(
            command, cwd=self.service.folder, env=self.service.environ, start_new_session=True
        ) as process:
            try:
                yield process.pid
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def _write(self, path: str, text: str) -> None:
        (self.service.folder / path).write_text(text)


def kill_workers(project: Project) -> None:
    """Kill a pool process in a COMMIT that is then aborted, and a whole worker in one that succeeds."""
    with project.service.database.connect() as conn:
        conn.execute(DISTURB)
        with project.worker() as pid:
            (first,) = until(lambda: project.query(HANGING))
            for child in psutil.Process(pid).children():
                child.kill()
            conn.execute("SELECT pg_terminate_backend(%s)", first)
            until(lambda: set(project.query(HANGING)) - {first})


@pytest.fixture
def project(broker: Stack, unapplied: ToRabbitMQ, database: Database, tmp_path: Path) -> Project:
    database = replace(database, server=running_stack(broker.name))  # with the variables of all servers
    url = unapplied.servers.environ["OUTBOX_RABBITMQ_URL"] + unapplied.definition.pipeline
    return Project(example_services.copy("django", tmp_path, database), url)


@pytest.mark.timeout(900)
def test_following_the_celery_guide_bills_each_order_once_despite_killed_workers(
    project: Project, unapplied: ToRabbitMQ
) -> None:
    service, name = project.service, project.service.database.name
    consume = project.command("consume &")
    service.run(project.command("migrate"))
    service.run(project.command("relay --init"))

    with service.running(project.command("relay &")):
        with service.running(consume):
            project.place_orders(2)
            project.await_ids(name, 2)

        project.hand_over()
        with service.running(consume):
            project.place_orders(2)
            project.await_ids(name, 4)
            assert len(unapplied.take("celery")) == 2  # the broker loses these tasks
            project.place_orders(8)
            project.await_ids(name, 12)

    kill_workers(project)
    with project.worker():
        project.await_ids(TASK, 8)
        assert "applied 12" in service.run(project.command("audit"))
        assert re.search(f"{TASK}: applied 8 .* missing 2", project.audit_tasks(4))

        service.run(project.command("rewind"))
        with service.running(consume):
            project.await_ids(name, 12)
        project.await_ids(TASK, 10)
        assert f"{TASK}: applied 10" in project.audit_tasks(0)

        # The worker has one process, so it has run all repeated tasks before this one.
        with service.running(project.command("relay &")), service.running(consume):
            project.place_orders(1)
            project.await_ids(TASK, 11)

    orders = project.query("SELECT id FROM orders_order ORDER BY 1")
    assert (len(orders), project.query("SELECT order_id FROM orders_invoice ORDER BY 1")) == (13, orders)

    for age in "40 days", "10 days":
        project.query(
            "INSERT INTO inbox VALUES (%s, %s, now() - %s::interval) RETURNING 1", uuid4(), TASK, age
        )
    assert service.run(project.command("maintain")).split("\n")[:2] == [
        "window: 15 days",
        "old rows deleted: 1",
    ]
