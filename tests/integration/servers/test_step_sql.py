"""A step fails instead of aborting a transaction of the application, or running another role's code."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import pairwise

import psycopg
import pytest

from fixtures.stack import Database
from outbox_pipeline.database_checks import database_checks
from outbox_pipeline.database_checks.database_checks import ConnectorState
from outbox_pipeline.servers.postgres import step_sql
from support.waiting import until

NAMES = ("a", "b", "c", "d", "e")
KEYED = "".join(f"CREATE TABLE {name} (id serial PRIMARY KEY); " for name in NAMES)
KEYLESS = "".join(f"CREATE TABLE {name} (id serial); " for name in NAMES)
# By the code of a finding: a database for which its step locks all the tables.
DATABASES = {
    "wide_publication": f"{KEYED}CREATE TABLE log (line text); CREATE PUBLICATION own FOR ALL TABLES",
    "no_replica_identity": f"{KEYLESS}CREATE PUBLICATION own FOR ALL TABLES",
    "not_published": f"{KEYLESS}CREATE PUBLICATION own",
    "publication_missing": KEYLESS,
}
TIMED_OUT = (psycopg.errors.QueryCanceled, psycopg.errors.LockNotAvailable)


class PrintedStep:
    """The statements of a step, and the tables in the order in which the step locks them."""

    def __init__(self, database: Database, code: str) -> None:
        config = {
            "plugin.name": "pgoutput",
            "slot.name": database.name,
            "publication.name": "own",
            "publication.autocreate.mode": "disabled",
            "table.include.list": ",".join(f"public.{name}" for name in NAMES),
        }
        with database.connect() as conn:
            conn.execute(DATABASES[code].encode())
            conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", [database.name])
            findings = database_checks.findings(database_checks.read(conn, config, None), ConnectorState())

        command = next(finding for finding in findings if finding.code == code).next_step.command_line
        self._database = database
        self._statements = [word for option, word in pairwise(shlex.split(command)) if option == "-c"]
        self.tables = sorted(NAMES, key=lambda name: command.index(f"public.{name}"))

    def run(self) -> bool:
        """Return False if the step timed out."""
        with self._database.connect() as conn:
            try:
                for statement in self._statements:
                    conn.execute(statement.encode())
            except TIMED_OUT:
                return False
        return True


@pytest.fixture(params=DATABASES)
def step(request: pytest.FixtureRequest, database: Database) -> PrintedStep:
    return PrintedStep(database, request.param)


@pytest.fixture
def writers(step: PrintedStep, database: Database) -> Iterator[list[psycopg.Connection]]:
    """An open transaction that has written to each table, in the order of `step.tables`."""
    with ExitStack() as opened:
        sessions = [opened.enter_context(psycopg.connect(database.conninfo)) for _ in NAMES]
        for table, session in zip(step.tables, sessions, strict=True):
            session.execute(f"INSERT INTO {table} DEFAULT VALUES".encode())
        yield sessions


def is_waiting(conn: psycopg.Connection) -> bool:
    waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    return bool(conn.execute(waiting).fetchall())


def test_a_suggested_sql_fix_does_not_abort_a_writer_that_locks_in_the_opposite_order(
    database: Database, step: PrintedStep, writers: list[psycopg.Connection]
) -> None:
    """Each wait of the step is short, but together they are longer than deadlock_timeout."""
    *others, last = writers
    with database.connect() as conn, ThreadPoolExecutor() as aside:
        pasted = aside.submit(step.run)
        until(lambda: pasted.done() or is_waiting(conn), "the step waits")
        reversed_write = aside.submit(last.execute, f"INSERT INTO {step.tables[0]} DEFAULT VALUES".encode())
        for writer in others:
            time.sleep(0.2)
            writer.commit()

        reversed_write.result()
        assert not pasted.result()
        last.commit()
    assert step.run(), "it succeeds when it is run again"


def test_a_suggested_sql_fix_does_not_abort_a_writer_already_waiting_for_a_lock(
    database: Database, step: PrintedStep, writers: list[psycopg.Connection]
) -> None:
    """One writer waits for another, which then queues behind the step. The step closes the cycle."""
    *others, second, last = writers
    for writer in others:
        writer.commit()
    second.commit()
    second.execute("SELECT pg_advisory_xact_lock(1)")

    def write_and_commit() -> None:
        second.execute(f"INSERT INTO {step.tables[0]} DEFAULT VALUES".encode())
        second.commit()

    with ThreadPoolExecutor() as aside:
        blocked = aside.submit(last.execute, "SELECT pg_advisory_xact_lock(1)")
        time.sleep(0.6)
        pasted = aside.submit(step.run)
        time.sleep(0.15)
        write_and_commit()
        blocked.result()
        last.commit()
        pasted.result()


def test_a_suggested_sql_fix_waits_for_locks_of_short_transactions_and_succeeds(
    database: Database, step: PrintedStep
) -> None:
    with (
        database.connect() as conn,
        psycopg.connect(database.conninfo) as writer,
        ThreadPoolExecutor() as aside,
    ):

        def succeeds_after_waiting() -> bool:
            writer.execute(f"INSERT INTO {step.tables[-1]} DEFAULT VALUES".encode())
            pasted = aside.submit(step.run)
            while not (pasted.done() or is_waiting(conn)):
                time.sleep(0.005)
            writer.commit()
            return pasted.result()

        # A loaded machine can take longer than the step's half second.
        until(succeeds_after_waiting, "the step gets its locks")


ORDINARY = """
CREATE TYPE mood AS ENUM ('good'); CREATE UNLOGGED TABLE orders (
    id serial PRIMARY KEY, name text CHECK (name <> ''), mood mood, at timestamptz DEFAULT now());
CREATE INDEX ON orders (lower(name)) WHERE id > 0;
CREATE FUNCTION own(text) RETURNS text IMMUTABLE RETURN $1; ALTER TABLE orders ALTER name SET DEFAULT own('')
"""


@pytest.mark.parametrize(
    ("change", "is_safe"),
    [
        ("", True),
        ("CREATE INDEX ON orders (own(name))", False),
        (
            "ALTER TABLE orders ADD CHECK (query_to_xml('SELECT own(null)', true, true, '') IS NOT NULL)",
            False,
        ),
        ("CREATE DOMAIN code AS text CHECK (own(VALUE) <> ''); ALTER TABLE orders ADD codes code[]", False),
        ("CREATE UNLOGGED TABLE child () INHERITS (orders); CREATE INDEX ON child (own(name))", False),
    ],
)
def test_a_suggested_sql_fix_must_run_as_the_table_owner_if_it_may_call_their_functions(
    database: Database, change: str, is_safe: bool
) -> None:
    owner = database.name
    transaction = step_sql.altering("public.orders", "ALTER TABLE public.orders SET LOGGED").encode()
    with database.connect() as conn, conn.transaction(force_rollback=True):
        conn.execute(f"CREATE ROLE {owner}; GRANT ALL ON SCHEMA public TO {owner}; SET ROLE {owner}".encode())
        conn.execute(f"{ORDINARY}; {change}".encode())

        if is_safe:
            conn.execute("RESET ROLE")
        else:
            with pytest.raises(psycopg.Error, match=f"role {owner}: run it as that role"), conn.transaction():
                conn.execute(transaction)  # SET ROLE is not enough
            conn.execute(f"SET LOCAL SESSION AUTHORIZATION {owner}".encode())
        conn.execute(transaction)
        assert conn.execute("SELECT relpersistence FROM pg_class WHERE relname = 'orders'").fetchall() == [
            ("p",)
        ]


def test_a_suggested_sql_fix_fails_if_the_table_gains_untrusted_code_during_a_lock_wait(
    database: Database,
) -> None:
    transaction = step_sql.altering("public.orders", "ALTER TABLE public.orders SET LOGGED").encode()
    with database.connect() as conn, database.connect() as operator, ThreadPoolExecutor() as aside:
        conn.execute(f"{ORDINARY}; ALTER FUNCTION own OWNER TO pg_monitor".encode())
        operator.execute("SET default_transaction_isolation = 'repeatable read'")

        with psycopg.connect(database.conninfo) as migration:
            migration.execute("CREATE INDEX ON orders (own(name))")
            pasted = aside.submit(operator.execute, transaction)
            while not (pasted.done() or is_waiting(conn)):
                time.sleep(0.005)
        with pytest.raises(psycopg.Error, match=r"run it as that role|statement timeout"):
            pasted.result()
