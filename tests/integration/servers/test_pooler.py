"""The command line behind PgBouncer: it changes no session that others use, and says why it will not work."""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from fixtures.pooler import left_in, pgbouncer
from outbox_connectors.errors import ExitCode, Refused
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.servers import postgres
from support.harness import Pipeline
from support.waiting import PATIENCE_SECONDS

pytestmark = [
    pytest.mark.needs("pgbouncer"),
]

LOOKING = (
    ("status", "--interval", "0.2", "--no-history"),
    ("--json", "status", "--interval", "0.2", "--no-history"),
    ("slots",),
    ("doctor",),
    ("plan",),
    ("audit",),
    ("dead-letters", "outbox", "list"),
    ("prune", "--dry-run"),
    ("recover", "--dry-run"),
    ("watch", "--no-history"),
)
FORGOTTEN = ("--consumer", "c", "--reason", "test", "--since", "2026-01-01")
CHANGING = (
    ("apply",),
    ("send", "order", "1", "Placed", "{}"),
    ("relay", "--init"),
    ("relay", "--until-empty"),
    ("recover",),
    ("write-off", "--reason", "test", "--yes"),
    ("switch", "--to", "relay"),
    ("prune",),
    ("replay", "--id", str(uuid.UUID(int=7)), "--reason", "test"),
    ("watch", "--heartbeat-only", "--once"),
    ("destroy", "--yes", "--data"),
)


def dsn_of(pipeline: Pipeline) -> str:
    server = pipeline.site.database.server
    return make_conninfo(pipeline.site.database.conninfo, password=server.environ["PGPASSWORD"])


def write(dsn: str, n: int) -> list[str]:
    """Be a service that writes through the pool: n transactions; give what went wrong."""
    failures = []
    for _ in range(n):
        try:
            with psycopg.connect(dsn, prepare_threshold=None) as conn:
                conn.execute("INSERT INTO app_rows VALUES (1)")
        except psycopg.Error as error:
            failures.append(str(error))
    return failures


@pytest.mark.slow
def test_admin_commands_reject_a_transaction_pooler_and_leave_no_session_state(
    untouched: Pipeline, tmp_path_factory: pytest.TempPathFactory
) -> None:
    untouched.sql("CREATE TABLE app_rows (n integer)")
    folder = tmp_path_factory.mktemp("pooler")
    name = untouched.site.database.name
    with pgbouncer(dsn_of(untouched), folder, name=name, size=1) as dsn, ThreadPoolExecutor(4) as writers:
        pooled = untouched.changed(postgres={"admin": dsn})
        before = left_in(dsn)
        objects = untouched.sql("SELECT count(*) FROM pg_class")
        for command in (*LOOKING, *LOOKING, *CHANGING):
            writing = [writers.submit(write, dsn, 3) for _ in range(4)]
            answer = pooled.run(*command)
            said = f"{command}: {answer.code} {answer.out} {answer.err}"
            assert answer.code == ExitCode.REFUSED, said
            assert "needs a session of its own: point postgres.admin at the server itself" in answer.err, said
            assert answer.err.count("\n") == answer.err.count("needs a session") == 1, said
            assert [failure for done in writing for failure in done.result()] == [], said
            assert left_in(dsn) == before, said
        assert untouched.sql("SELECT count(*) FROM pg_class") == objects
        written = 12 * len((*LOOKING, *LOOKING, *CHANGING))
        assert untouched.sql("SELECT count(*) FROM app_rows") == [(written,)]


@pytest.mark.slow
def test_inbox_commands_leave_no_session_state_in_pgbouncer(untouched: Pipeline, tmp_path: Path) -> None:
    with pgbouncer(dsn_of(untouched), tmp_path, size=1) as dsn:
        before = left_in(dsn)
        for command in (
            ("inbox", "init", "--dsn", dsn, "--durable"),
            ("inbox", "status", "--dsn", dsn),
            ("inbox", "forget", "--dsn", dsn, *FORGOTTEN, "--yes"),
            ("dead-letters", "list", "--dsn", dsn),
            ("dead-letters", "retry", "--dsn", dsn),
            ("dead-letters", "discard", "--dsn", dsn, "--yes"),
        ):
            for _ in range(7):  # psycopg prepares what it sends for the sixth time
                answer = untouched.run(*command)
                assert answer.code == ExitCode.OK, f"{command}: {answer.out} {answer.err}"
            assert left_in(dsn) == before, command


@pytest.mark.parametrize("size", [1, 2, 20])
@pytest.mark.parametrize("mode", ["transaction", "statement"])
def test_a_transaction_or_statement_pooler_is_detected_at_any_pool_size(
    untouched: Pipeline, tmp_path: Path, mode: str, size: int
) -> None:
    with pgbouncer(dsn_of(untouched), tmp_path, mode=mode, size=size) as dsn:
        with ThreadPoolExecutor(4) as crowd:
            list(crowd.map(lambda _: left_in_statement_mode(dsn), range(8)))
        for _ in range(10):
            with pytest.raises(Refused, match="needs a session of its own"):
                postgres.connect(Secret(dsn), application_name="test")


def left_in_statement_mode(dsn: str) -> None:
    with psycopg.connect(dsn, autocommit=True) as conn:
        conn.execute("SELECT pg_sleep(0.1)")


def test_pgbouncer_in_session_mode_is_accepted(untouched: Pipeline, tmp_path: Path) -> None:
    """PgBouncer resets a session before the next client (server_reset_query)."""
    with pgbouncer(dsn_of(untouched), tmp_path, name=untouched.site.database.name, mode="session") as dsn:
        with (
            psycopg.connect(dsn) as lent,
            postgres.connect(Secret(dsn), application_name="test") as conn,
        ):  # both are lent: the second connection that tells them apart gets none
            lent.execute("SELECT 1")
            assert conn.execute("SELECT 1").fetchone() == (1,)
        pooled = untouched.changed(postgres={"admin": dsn})
        assert pooled.run("slots").code != ExitCode.REFUSED


@pytest.mark.slow
def test_concurrent_applies_and_heartbeats_work_through_a_session_pooler(
    own_pipeline: Pipeline, tmp_path: Path
) -> None:
    name = own_pipeline.site.database.name
    with pgbouncer(dsn_of(own_pipeline), tmp_path, name=name, mode="session", size=10) as dsn:
        pooled = own_pipeline.changed(postgres={"admin": dsn})
        both = [pooled.start("apply", "--no-wait") for _ in range(2)]
        said = [process.communicate(timeout=PATIENCE_SECONDS)[1] for process in both]
        assert [process.returncode for process in both] == [0, 0], said
        assert sorted(": created" in text for text in said) == [False, True]
        assert pooled.plan() == {}
        sent = pooled.run("watch", "--heartbeat-only", "--once")
        assert sent.code == ExitCode.OK, sent.err
