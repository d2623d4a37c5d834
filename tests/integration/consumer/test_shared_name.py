"""`claim` warns if it skips an id under the name of a Consumer, and leaves the caller's transaction alone."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from uuid import UUID

import psycopg
import pytest
from uuid_utils.compat import uuid7

import outbox_consumers
from fixtures.consumer import Bench, running
from fixtures.stack import Database, Stack
from outbox_consumers import DurableInbox, claim
from outbox_consumers.inbox import job_tables, row_security, schema, shared_name
from outbox_consumers.inbox.claims import hold_claims
from support.user_transactions import KINDS, application
from support.waiting import until

START = """
INSERT INTO {} (consumer, cluster_id, group_id, starts, handlers)
VALUES ('billing', 'c', 'g', '{{}}', '{{"Placed": {{}}}}'), ('no handlers', 'c', 'g', '{{}}', '{{}}')
"""
OBSTACLES = {
    "no table": "DROP TABLE inbox_group",
    "no column": "ALTER TABLE inbox_group DROP handlers",
    "no privilege": "REVOKE ALL ON inbox_group FROM {0}",
    "one column": "REVOKE ALL ON inbox_group FROM {0}; GRANT SELECT (consumer) ON inbox_group TO {0}",
    "failing policy": "ALTER TABLE inbox_group ENABLE ROW LEVEL SECURITY;"
    " CREATE POLICY tenant ON inbox_group USING (consumer = current_setting('app.tenant'))",
}


@pytest.fixture(autouse=True)
def new_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_name, "_next_check", {})


@pytest.fixture
def inbox(database: Database) -> Database:
    """An inbox in which the consumer `billing` has started."""
    with database.connect() as conn:
        schema.apply(conn, schema.steps() + job_tables.steps())
        conn.execute(START.format("inbox_group"))
    return database


@pytest.fixture
def role(own_roles: Callable[[Stack, str], None], inbox: Database, pipeline_name: str) -> str:
    own_roles(inbox.server, pipeline_name)
    with inbox.connect() as conn:
        conn.execute(f"CREATE ROLE {pipeline_name}".encode())
        schema.apply(conn, schema.steps(roles=[pipeline_name]))
    return pipeline_name


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if message.startswith("claim() skipped")]


def skip_an_id(conn: psycopg.Connection[Any], name: str = "billing", table: str = "inbox") -> None:
    seen, new = uuid7(), uuid7()
    assert claim(conn, name, seen, table=table) == {seen}
    assert claim(conn, name, [seen, new], table=table) == {new}


def test_calling_claim_with_the_name_of_an_existing_consumer_logs_one_warning(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    tasks: list[UUID] = []
    app = bench.app()
    app.handler("Placed")(lambda conn, event: tasks.append(event.id))
    bench.send_many(5)
    with running(app):
        until(lambda: app.counters.processed == 5)

    with psycopg.connect(bench.dsn) as conn:
        assert [bool(claim(conn, "task", one)) for one in tasks * 2] == [True] * 5 + [False] * 5
        assert warnings_in(caplog) == []
        assert not any(claim(conn, "billing", one) for one in tasks)

    (warning,) = warnings_in(caplog)
    assert all(words in warning for words in ("'billing'", "a separate name", "your own loop"))


@pytest.mark.parametrize("kind", KINDS)
def test_every_driver_warns_about_a_shared_consumer_name_even_if_a_table_is_locked(
    inbox: Database, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    with application(kind, inbox.conninfo) as app, psycopg.connect(inbox.conninfo) as upgrade:

        def claim_twice() -> None:
            shared_name._next_check.clear()
            event_id = uuid7()
            with app.transaction():
                assert app.call(outbox_consumers, "claim", "billing", event_id)
                assert not app.call(outbox_consumers, "claim", "billing", event_id)

        upgrade.execute("LOCK inbox_group")
        claim_twice()
        assert warnings_in(caplog) == []

        upgrade.rollback()
        claim_twice()
        assert len(warnings_in(caplog)) == 1
        assert len(upgrade.execute("TABLE inbox").fetchall()) == 2


def test_harmless_duplicates_cause_no_warning_about_a_shared_consumer_name(
    inbox: Database, caplog: pytest.LogCaptureFixture
) -> None:
    event_id = uuid7()
    with psycopg.connect(inbox.conninfo) as conn:
        skip_an_id(conn, "own loop")
        skip_an_id(conn, "no handlers")
        assert claim(conn, "billing", [event_id, event_id])
        assert not DurableInbox("billing").put(conn, "Placed", id=event_id)
        with hold_claims(conn, "billing", [event_id], "inbox") as fresh:
            assert not fresh
    assert warnings_in(caplog) == []


@pytest.mark.matrix
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_failed_check_for_a_shared_consumer_name_does_not_abort_the_transaction(
    role: str, inbox: Database, caplog: pytest.LogCaptureFixture, obstacle: str
) -> None:
    with psycopg.connect(inbox.conninfo) as conn:
        conn.execute(OBSTACLES[obstacle].format(role).encode())
        conn.execute(f"SET ROLE {role}; SET LOCAL lock_timeout = '7s'".encode())
        # In a pipeline, even an error that is caught would abort the following statements.
        with conn.transaction() if obstacle == "failing policy" else conn.pipeline():
            skip_an_id(conn)
        assert conn.execute("SELECT current_setting('lock_timeout'), count(*) FROM inbox").fetchone() == (
            "7s",
            2,
        )
    assert warnings_in(caplog) == []


def test_a_role_under_row_level_security_is_warned_about_a_shared_consumer_name(
    role: str, inbox: Database, caplog: pytest.LogCaptureFixture
) -> None:
    with psycopg.connect(inbox.conninfo) as conn:
        schema.apply(conn, row_security.steps("inbox", [role], ["billing"], jobs=False))
        conn.execute(f"SET ROLE {role}; SET LOCAL lock_timeout = '7s'".encode())
        skip_an_id(conn)
        assert conn.execute("SHOW lock_timeout").fetchone() == ("7s",)
    assert len(warnings_in(caplog)) == 1


def test_sharing_a_name_with_a_consumer_that_starts_later_is_logged_once_per_process(
    database: Database, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_name, "CHECK_INTERVAL_SECONDS", 0)
    table = "Odd one.box"
    with psycopg.connect(database.conninfo) as conn:
        conn.execute('CREATE SCHEMA "Odd one"')
        schema.apply(conn, schema.steps(table))
        skip_an_id(conn, table=table)
        assert warnings_in(caplog) == []

        conn.execute(START.format('"Odd one".box_group'))
        for _ in range(2):
            skip_an_id(conn, table=table)
        assert len(warnings_in(caplog)) == 1

        with monkeypatch.context() as forked:
            forked.setattr("os.getpid", lambda: -1)
            skip_an_id(conn, table=table)
        assert len(warnings_in(caplog)) == 2


def test_a_handler_can_call_claim_for_its_own_event_only_under_another_consumer_name(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Any) -> None:
        claim(conn, event.data["name"], event.id)
        claim(conn, event.data["name"], event.id)

    for name in "other", "billing":
        bench.send({"name": name})
    bench.flush()
    with running(app):
        until(lambda: "UniqueViolation" in caplog.text)
    assert bench.query("SELECT consumer FROM inbox ORDER BY 1") == [("billing",), ("other",)]
