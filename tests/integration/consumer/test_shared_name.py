"""`claim` refuses a duplicate under the name of a Consumer, and leaves the caller's transaction usable."""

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
from outbox_consumers.errors import UsageError
from outbox_consumers.inbox import job_tables, row_security, schema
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
}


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


def skip_an_id(conn: psycopg.Connection[Any], name: str = "billing", table: str = "inbox") -> None:
    seen, new = uuid7(), uuid7()
    assert claim(conn, name, seen, table=table) == {seen}
    assert claim(conn, name, [seen, new], table=table) == {new}


def test_a_task_that_claims_under_the_name_of_its_consumer_fails(bench: Bench) -> None:
    tasks: list[UUID] = []
    app = bench.app()
    app.handler("Placed")(lambda conn, event: tasks.append(event.id))
    bench.send_many(5)
    with running(app):
        until(lambda: app.counters.processed == 5)

    with psycopg.connect(bench.dsn) as conn:
        assert [bool(claim(conn, "task", one)) for one in tasks * 2] == [True] * 5 + [False] * 5
        for one in tasks:
            with pytest.raises(UsageError, match="pass a separate name"):
                claim(conn, "billing", one)


@pytest.mark.parametrize("kind", KINDS)
def test_with_every_driver_a_refused_claim_claims_nothing_and_a_replaced_loop_can_opt_in(
    inbox: Database, kind: str
) -> None:
    seen, new = uuid7(), uuid7()
    with application(kind, inbox.conninfo) as app, app.transaction():
        assert app.call(outbox_consumers, "claim", "billing", seen)
        with pytest.raises(UsageError, match="shared_name=True"):
            app.call(outbox_consumers, "claim", "billing", [seen, new])
        assert app.call(outbox_consumers, "claim", "billing", [seen, new], shared_name=True) == {new}


def test_other_duplicates_are_skipped(inbox: Database) -> None:
    event_id = uuid7()
    with psycopg.connect(inbox.conninfo) as conn:
        skip_an_id(conn, "own loop")
        skip_an_id(conn, "no handlers")
        assert claim(conn, "billing", [event_id, event_id])
        assert not DurableInbox("billing").put(conn, "Placed", id=event_id)
        with hold_claims(conn, "billing", [event_id], "inbox") as fresh:
            assert not fresh


@pytest.mark.matrix
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_role_that_cannot_read_the_consumers_can_still_claim(
    role: str, inbox: Database, obstacle: str
) -> None:
    with psycopg.connect(inbox.conninfo) as conn:
        conn.execute(OBSTACLES[obstacle].format(role).encode())
        conn.execute(f"SET ROLE {role}".encode())
        with conn.pipeline():  # in which even an error that is caught would abort the following statements
            skip_an_id(conn)
        assert conn.execute("SELECT count(*) FROM inbox").fetchone() == (2,)


def test_a_role_under_row_level_security_is_refused_too(role: str, inbox: Database) -> None:
    with psycopg.connect(inbox.conninfo) as conn:
        schema.apply(conn, row_security.steps("inbox", [role], ["billing"], jobs=False))
        conn.execute(f"SET ROLE {role}".encode())
        with pytest.raises(UsageError):
            skip_an_id(conn)


def test_a_consumer_that_starts_later_is_noticed_at_once(database: Database) -> None:
    table = "Odd one.box"
    with psycopg.connect(database.conninfo) as conn:
        conn.execute('CREATE SCHEMA "Odd one"')
        schema.apply(conn, schema.steps(table))
        skip_an_id(conn, table=table)

        conn.execute(START.format('"Odd one".box_group'))
        with pytest.raises(UsageError):
            skip_an_id(conn, table=table)


def test_a_handler_can_call_claim_for_its_own_event_only_under_another_consumer_name(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    app = bench.app()
    app.handler("Placed")(lambda conn, event: claim(conn, event.data["name"], event.id) and None)

    for name in "other", "billing":
        bench.send({"name": name})
    bench.flush()
    with running(app):
        until(lambda: "UniqueViolation" in caplog.text)
    assert bench.query("SELECT consumer FROM inbox ORDER BY 1") == [("billing",), ("other",)]
