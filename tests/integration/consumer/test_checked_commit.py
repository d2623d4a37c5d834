"""PostgreSQL answers the COMMIT of a failed transaction with ROLLBACK, and no driver reports that.

Here the transaction fails where no other check looks any more: after the handler has been verified.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from typing import Any

import psycopg
import pytest

from fixtures.stack import Database
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers import Event
from outbox_consumers.errors import CommitNotConfirmed
from outbox_consumers.handlers import database as own_database
from outbox_consumers.handlers.attempt import Attempts
from outbox_consumers.handlers.executor import Call, Executor, run_blocking
from outbox_consumers.handlers.inbox_database import InboxDatabase
from outbox_consumers.handlers.orm import handler_transactions, orm_of
from outbox_consumers.handlers.pool import Pool
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.inbox import schema
from support import ordinary_handlers
from support.kept_sessions import query
from support.orms import ORMS, opened


@pytest.fixture
def own(database: Database) -> Iterator[own_database.BookkeepingConnection]:
    with database.connect() as conn:
        schema.apply(conn, schema.steps())
        conn.execute(ordinary_handlers.TABLES)
    settings = own_database.Database(Secret(database.conninfo), "billing", "inbox")
    with closing(own_database.BookkeepingConnection(settings)) as opened_session:
        yield opened_session


def test_a_commit_that_postgresql_turns_into_a_rollback_raises_an_error(
    own: own_database.BookkeepingConnection,
) -> None:
    def write() -> None:
        with own.transaction() as transaction, suppress(psycopg.Error):
            transaction.execute("SELECT 1 / 0", {})

    with pytest.raises(CommitNotConfirmed, match="answered COMMIT with ROLLBACK"):
        write()


async def hides_an_error(transaction: HandlerTransaction) -> None:
    with suppress(Exception):
        await transaction.execute("SELECT 1 / 0", {})


async def is_answered_with_rollback(transaction: Any) -> None:
    send = transaction._send

    async def send_after_an_error(statements: list[str]) -> Any:
        with suppress(psycopg.Error):
            await send(["SELECT 1 / 0"])
        return await send(statements[-1:])

    transaction._send = send_after_an_error


@pytest.mark.parametrize(
    ("name", "record"),
    [(name, hides_an_error) for name in ("inserts", "awaits", *ORMS)]
    + [(name, is_answered_with_rollback) for name in ("inserts", "awaits")],
)
def test_a_handler_attempt_fails_if_its_commit_is_turned_into_a_rollback(
    database: Database, own: own_database.BookkeepingConnection, name: str, record: Any
) -> None:
    with ExitStack() as stack:
        if name in ORMS:
            orm = stack.enter_context(opened(name, database.conninfo))
            sessions, route = orm.sessions, Route("Placed", orm.handler(orm.write))
        else:
            sessions, route = None, Route("Placed", ordinary_handlers.CASES[name].function)
        executor = stack.enter_context(closing(Executor()))
        transactions = handler_transactions(orm_of(sessions), own, Pool(own.connection, 1), executor)
        attempts = Attempts(stack.enter_context(transactions), executor, InboxDatabase(tuple))
        with pytest.raises(CommitNotConfirmed):
            run_blocking(attempts.make(Call(), route, [Event("Placed", {"n": 1})], record))
        run_blocking(attempts.make(Call(), route, [Event("Placed", {"n": 2})], None))
    assert query(database.conninfo, "SELECT n FROM outcome") == [(2,)]
