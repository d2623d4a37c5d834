"""`dsn` as a function: each new connection gets the password that is valid then."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from fixtures.consumer import Bench, running, write_effect
from outbox_connectors.errors import Unreachable, UsageError
from outbox_consumers import DurableInbox, durable, testing
from outbox_consumers.inbox import schema
from outbox_consumers.webhooks import Webhooks
from support import pages
from support.named_application import ApplicationCommands
from support.waiting import until


@dataclass(frozen=True, slots=True)
class Login:
    """A role whose password is in a file, and the guide's function that reads it."""

    bench: Bench
    role: str
    file: Path
    dsn: Callable[[], str]

    def rotate(self) -> None:
        password = f"it's {uuid.uuid4()}"
        self.bench.run(f"ALTER ROLE {self.role} PASSWORD $${password}$$")
        self.file.write_text(f"{password}\n")
        self.disconnect()

    def disconnect(self) -> None:
        sessions = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s"
        self.bench.query(sessions, self.role)


@pytest.fixture
def login(bench: Bench, tmp_path: Path) -> Iterator[Login]:
    role, file = f"rotating_{uuid.uuid4().hex}", tmp_path / "password"
    bench.run(f"CREATE ROLE {role} LOGIN SUPERUSER")
    given = {"DATABASE": f"{bench.dsn} user={role}", "PASSWORD_FILE": file}
    login = Login(
        bench,
        role,
        file,
        pages.example("how-to/consume/run-consumers", "Passwords that rotate", **given)["dsn"],
    )
    login.rotate()
    yield login
    login.disconnect()
    bench.run(f"REASSIGN OWNED BY {role} TO CURRENT_USER; DROP ROLE {role}")


def test_consumer_survives_a_password_rotation_and_a_failing_dsn_function(
    bench: Bench, login: Login, caplog: pytest.LogCaptureFixture
) -> None:
    bench.send_many(5)
    with running(bench.applying(dsn=login.dsn, concurrency=2)):
        until(lambda: len(bench.effects()) == 5)
        login.file.unlink()
        login.disconnect()
        bench.send_many(5)
        until(lambda: "the dsn function raised FileNotFoundError" in caplog.text)
        login.rotate()
        until(lambda: len(bench.effects()) == 10)
    bench.applied_once()
    assert bench.query("TABLE inbox_dead_letter") == []


def test_durable_inbox_keeps_working_across_database_password_rotations(bench: Bench, login: Login) -> None:
    with bench.database.connect() as conn:
        schema.apply(conn, durable.steps("inbox", ()))
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
    app = DurableInbox("billing", dsn=login.dsn, kafka=kafka, topics=[bench.topic], lease=5)
    app.handler("Placed")(lambda conn, event: write_effect(conn, event))

    def apply(total: int) -> None:
        bench.send_many(5)
        until(lambda: len(bench.effects()) == total)
        login.rotate()

    async def work() -> None:
        async with app.running():
            for total in (5, 10, 15):
                await asyncio.to_thread(apply, total)

    asyncio.run(work())
    bench.applied_once()


def test_cli_commands_and_test_helpers_accept_a_function_as_dsn(
    bench: Bench, login: Login, on_app: ApplicationCommands
) -> None:
    webhooks, consumer = Webhooks("hooks", dsn=login.dsn), bench.applying(dsn=login.dsn)
    login.rotate()
    on_app(webhooks, "inbox maintain billing:app --dry-run")
    with testing.connection(login.dsn) as conn:
        assert conn.info.user == login.role
    login.file.unlink()
    assert "the dsn function raised FileNotFoundError" in on_app(consumer, "check billing:app", 6)


def test_an_invalid_dsn_function_gives_a_clear_error_without_the_password(bench: Bench) -> None:
    async def asynchronous() -> str:
        return ""

    def leaking() -> str:
        raise ValueError("postgresql://app:hunter2@db")

    with pytest.raises(UsageError, match="asynchronous"):
        bench.app(dsn=asynchronous)
    functions: dict[str, Any] = {"returned a NoneType": lambda: None, r"app:\*\*\*@db": leaking}
    for problem, function in functions.items():
        with pytest.raises(Unreachable, match=problem):
            bench.applying(dsn=function).run()
