"""Handlers as people write them, for comparing every path with one plain transaction for each event.

Each handler gets EVENTS events, whose payloads are {"n": 0}, {"n": 1} and so on.
"""

from __future__ import annotations

import asyncio
import functools
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, TypeVar

import psycopg
from prometheus_client import Histogram
from psycopg import errors, sql
from psycopg.rows import dict_row

from outbox_consumers import Event, Reject, Skip

Conn: TypeAlias = psycopg.Connection[Any]
AsyncConn: TypeAlias = psycopg.AsyncConnection[Any]
F = TypeVar("F", bound=Callable[..., Any])

EVENTS: Final = 5
TABLES: Final = """
CREATE TABLE outcome (place bigserial, handler text, n int, seen text);
CREATE TABLE account (handler text, id int, total int, PRIMARY KEY (handler, id));
CREATE TABLE entry (
    handler text, account int, FOREIGN KEY (handler, account) REFERENCES account DEFERRABLE INITIALLY DEFERRED
);
CREATE TABLE audited (handler text, n int);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
    INSERT INTO outcome (handler, n, seen) VALUES (new.handler, new.n, current_user); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON audited INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION audit();
GRANT ALL ON outcome, outcome_place_seq, audited TO pg_monitor
"""
WRITE: Final = "INSERT INTO public.outcome (handler, n, seen) VALUES (%s, %s, %s)"
OPEN: Final = "INSERT INTO account VALUES (%s, %s, 1)"
CREDIT: Final = "UPDATE account SET total = total + 1 WHERE handler = %s AND id = %s"


@dataclass(frozen=True, slots=True)
class Case:
    """A handler and its traits.

    - `awaited`: it needs an AsyncConnection.
    - `refused`: it cannot keep the rule, so none of its events may count as done.
    - `needs_commit`: it leaves something behind that only the end of its transaction removes.
    """

    function: Callable[..., Any]
    awaited: bool = False
    refused: bool = False
    needs_commit: bool = False


CASES: Final[dict[str, Case]] = {}


def case(**traits: bool) -> Callable[[F], F]:
    def add(function: F) -> F:
        CASES[function.__name__] = Case(function, **traits)
        return function

    return add


def row(event: Event, seen: object = None) -> tuple[str, int, str]:
    return event.type, event.data["n"], str(seen)


def account(event: Event) -> tuple[str, int]:
    return event.type, event.data["n"] % 2


def is_third(event: Event) -> bool:
    return bool(event.data["n"] == 2)


# -- Results ---------------------------------------------------------------------------------------------


@case()
def inserts(conn: Conn, event: Event) -> None:
    conn.execute(WRITE, row(event))


@case()
def upserts_by_rowcount(conn: Conn, event: Event) -> None:
    if conn.execute(CREDIT, account(event)).rowcount == 0:
        conn.execute(OPEN, account(event))


@case()
def reads_returning(conn: Conn, event: Event) -> None:
    upsert = OPEN + " ON CONFLICT (handler, id) DO UPDATE SET total = account.total + 1 RETURNING total"
    conn.execute(WRITE, row(event, conn.execute(upsert, account(event)).fetchone()))


@case()
def reads_status_and_columns(conn: Conn, event: Event) -> None:
    status = conn.execute(CREDIT, account(event)).statusmessage
    columns = [column.name for column in conn.execute("SELECT 1 AS one").description or ()]
    conn.execute(WRITE, row(event, (status, columns, conn.execute("SELECT 1").rownumber)))


@case()
def reuses_a_cursor(conn: Conn, event: Event) -> None:
    with conn.cursor() as cursor:
        cursor.execute("SELECT -1, repeat('x', 30000)", prepare=True)
        cursor.execute(WRITE, row(event, cursor.execute("SELECT %s::int", (event.data["n"],)).fetchone()))


@case()
def executes_many(conn: Conn, event: Event) -> None:
    cursor = conn.cursor()
    cursor.executemany(OPEN, [(event.type, 10 * event.data["n"] + more) for more in range(3)])
    conn.execute(WRITE, row(event, cursor.rowcount))


@case()
def opens_a_pipeline(conn: Conn, event: Event) -> None:
    with conn.pipeline():
        conn.execute(WRITE, row(event))


@case()
def copies(conn: Conn, event: Event) -> None:
    with conn.cursor().copy("COPY outcome (handler, n, seen) FROM STDIN") as copy:
        copy.write_row(row(event))


@case(needs_commit=True)
def leaves_a_server_side_cursor_open(conn: Conn, event: Event) -> None:
    conn.execute("DECLARE numbers CURSOR FOR SELECT generate_series(1, 9)")
    conn.execute(WRITE, row(event, conn.execute("FETCH 2 FROM numbers").fetchall()))


@case()
def reads_a_server_side_cursor(conn: Conn, event: Event) -> None:
    with conn.cursor("named") as cursor:
        conn.execute(WRITE, row(event, cursor.execute("SELECT generate_series(1, 3)").fetchall()))


@case(needs_commit=True)
def changes_the_row_factory(conn: Conn, event: Event) -> None:
    conn.execute(WRITE, row(event, conn.execute("SELECT 1 AS one").fetchone()))
    conn.row_factory = dict_row


# -- Errors ----------------------------------------------------------------------------------------------


@case()
def catches_a_violation_in_a_savepoint(conn: Conn, event: Event) -> None:
    try:
        with conn.transaction():
            conn.execute(OPEN, account(event))
    except errors.UniqueViolation:
        conn.execute(CREDIT, account(event))


@case()
def writes_its_savepoint_in_sql(conn: Conn, event: Event) -> None:
    conn.execute("SAVEPOINT mine")
    try:
        conn.execute(OPEN, account(event))
    except errors.UniqueViolation:
        conn.execute("ROLLBACK TO mine")
        conn.execute(CREDIT, account(event))


@case()
def swallows_a_violation(conn: Conn, event: Event) -> None:
    inserts(conn, event)
    with suppress(errors.UniqueViolation):
        conn.execute(OPEN, account(event))


@case()
def skips_after_a_violation(conn: Conn, event: Event) -> None:
    inserts(conn, event)
    try:
        conn.execute(OPEN, account(event))
    except errors.UniqueViolation:
        raise Skip from None


def _ending_with(error: type[BaseException], conn: Conn, event: Event) -> None:
    inserts(conn, event)
    if is_third(event):
        raise error


for _error in (Skip, Reject, LookupError):
    CASES[f"raises_{_error.__name__}"] = Case(functools.partial(_ending_with, _error))


@case()
def exits(conn: Conn, event: Event) -> None:
    inserts(conn, event)
    if is_third(event):
        sys.exit(1)


@case()
def changes_the_payload(conn: Conn, event: Event) -> None:
    n = event.data.pop("n")
    conn.execute(WRITE, (event.type, n, None))
    if n == 2:
        raise Reject("never")


@case()
def runs_into_a_time_out(conn: Conn, event: Event) -> None:
    with suppress(errors.QueryCanceled), conn.transaction():
        conn.execute("SET LOCAL statement_timeout = '10ms'")
        conn.execute("SELECT pg_sleep(5)")
    inserts(conn, event)


@case()
def calls_a_slow_service(conn: Conn, event: Event) -> None:
    time.sleep(0.21 * is_third(event))
    inserts(conn, event)


@case()
def returns_a_future(conn: Conn, event: Event) -> object:
    with ThreadPoolExecutor() as threads:
        return threads.submit(_ending_with, LookupError, conn, event)


# -- What lasts until the commit -------------------------------------------------------------------------


def _note_tenant(conn: Conn, event: Event) -> None:
    tenant = conn.execute("SELECT nullif(current_setting('app.tenant', true), '')").fetchone()
    conn.execute(WRITE, row(event, tenant))


@case(needs_commit=True)
def sets_local(conn: Conn, event: Event) -> None:
    if is_third(event):
        conn.execute(sql.SQL("SET LOCAL app.tenant = {}").format("acme"))
    _note_tenant(conn, event)


@case(needs_commit=True)
def sets_config(conn: Conn, event: Event) -> None:
    if is_third(event):
        conn.execute("SELECT set_config(%s, %s, true)", ("app.tenant", "acme"))
    _note_tenant(conn, event)


@case(needs_commit=True)
def sets_local_with_its_own_cursor_class(conn: Conn, event: Event) -> None:
    conn.cursor_factory = psycopg.ClientCursor
    if is_third(event):
        conn.execute("SET LOCAL app.tenant = %s", ("acme",))
    _note_tenant(conn, event)


@case()
def sets_the_role(conn: Conn, event: Event) -> None:
    conn.execute("SET LOCAL ROLE pg_monitor")
    conn.execute(WRITE, row(event, conn.execute("SELECT current_user").fetchone()))


@case()
def works_in_the_schema_of_a_tenant(conn: Conn, event: Event) -> None:
    conn.execute("SET LOCAL search_path = pg_catalog")
    inserts(conn, event)


@case(needs_commit=True)
def defers_a_trigger_in_a_role(conn: Conn, event: Event) -> None:
    conn.execute("SET LOCAL ROLE pg_monitor")
    conn.execute("INSERT INTO audited VALUES (%s, %s)", row(event)[:2])


@case(needs_commit=True)
def drops_a_table_on_commit(conn: Conn, event: Event) -> None:
    conn.execute("CREATE TEMP TABLE IF NOT EXISTS staged (n int) ON COMMIT DROP")
    conn.execute("INSERT INTO staged VALUES (1)")
    conn.execute(WRITE, row(event, conn.execute("SELECT count(*) FROM staged").fetchone()))


@case(needs_commit=True)
def chooses_the_isolation_level(conn: Conn, event: Event) -> None:
    conn.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    conn.execute(WRITE, row(event, conn.execute("SHOW transaction_isolation").fetchone()))


@case()
def takes_an_advisory_lock(conn: Conn, event: Event) -> None:
    conn.execute(WRITE, row(event, conn.execute("SELECT pg_try_advisory_xact_lock(7)").fetchone()))


@case()
def breaks_a_deferred_constraint(conn: Conn, event: Event) -> None:
    conn.execute("INSERT INTO entry VALUES (%s, %s)", (event.type, event.data["n"]))
    if not is_third(event):
        conn.execute(OPEN, (event.type, event.data["n"]))


@case()
def leaves_a_deferred_constraint_to_the_next(conn: Conn, event: Event) -> None:
    inserts(conn, event)
    conn.execute(OPEN, (event.type, event.data["n"]))
    if is_third(event):
        conn.execute("INSERT INTO entry VALUES (%s, 3)", (event.type,))


@case(needs_commit=True)
def reads_now(conn: Conn, event: Event) -> None:
    earlier = "SELECT count(*) FROM account WHERE handler = %s AND total = hashtext(now()::text)"
    conn.execute(WRITE, row(event, conn.execute(earlier, (event.type,)).fetchone()))
    conn.execute("INSERT INTO account VALUES (%s, %s, hashtext(now()::text))", (event.type, event.data["n"]))
    conn.execute("DELETE FROM account WHERE handler = %s AND id IN (%s - 1, 4)", row(event)[:2])


# -- Ending the transaction ------------------------------------------------------------------------------

_ENDINGS: Final[dict[str, Callable[[Conn], object]]] = {
    "commits": lambda conn: conn.commit(),
    "closes": lambda conn: conn.close(),
    "commits_in_a_script": lambda conn: conn.execute("SELECT 1; /* done */ COMMIT"),
    "commits_and_chains": lambda conn: psycopg.Cursor(conn).execute("COMMIT AND CHAIN"),
    "rolls_back_and_begins": lambda conn: psycopg.Cursor(conn).execute("ROLLBACK; BEGIN"),
    "rolls_back_in_libpq": lambda conn: conn.pgconn.exec_(b"ROLLBACK"),
    "commits_in_libpq": lambda conn: conn.pgconn.exec_(b"COMMIT"),
}


def _ending(end: Callable[[Conn], object], conn: Conn, event: Event) -> None:
    inserts(conn, event)
    end(conn)
    inserts(conn, event)


for _name, _end in _ENDINGS.items():
    CASES[_name] = Case(functools.partial(_ending, _end), refused=True)


@case(refused=True)
def hides_a_refused_rollback(conn: Conn, event: Event) -> None:
    inserts(conn, event)
    with suppress(Exception):
        conn.rollback() if is_third(event) else conn.execute("ROLLBACK")


@case(refused=True)
def yields(conn: Conn, event: Event) -> Iterator[None]:
    inserts(conn, event)
    yield


CASES["hides_a_generator"] = Case(lambda *arguments: yields(*arguments), refused=True)


# -- Asynchronous ----------------------------------------------------------------------------------------


@case(awaited=True)
async def awaits(conn: AsyncConn, event: Event) -> None:
    assert isinstance(conn, psycopg.AsyncConnection)
    await conn.execute(WRITE, row(event))


def _logged(function: F) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *arguments: function(*arguments))


class _Service:
    async def __call__(self, conn: AsyncConn, event: Event) -> None:
        await awaits(conn, event)


CASES["is_decorated"] = Case(_logged(awaits), awaited=True)
CASES["is_decorated_without_wraps"] = Case(lambda *arguments: _Service()(*arguments), awaited=True)
CASES["is_timed"] = Case(Histogram("seconds", "", registry=None).time()(awaits), awaited=True)
CASES["is_an_object"] = Case(_Service(), awaited=True)
CASES["is_a_lambda"] = Case(lambda conn, event: awaits(conn, event), awaited=True)


@case(awaited=True, refused=True)
async def runs_a_synchronous_handler_in_a_thread(conn: Any, event: Event) -> None:
    await asyncio.to_thread(inserts, conn, event)


@case(awaited=True)
async def gathers(conn: AsyncConn, event: Event) -> None:
    async def book() -> None:
        await asyncio.sleep(0.01)
        await awaits(conn, event)

    async def check() -> None:
        if is_third(event):
            raise Reject("never")

    await asyncio.gather(book(), check())


@case(awaited=True)
async def abandons_a_stream(conn: AsyncConn, event: Event) -> None:
    await conn.cursor().executemany(WRITE, [row(event)])
    async with conn.transaction(force_rollback=True):  # closing the stream may cancel its statement
        async for _ in conn.cursor().stream("SELECT 1"):
            break
    await awaits(conn, event)


@case(awaited=True)
async def gives_up_waiting(conn: AsyncConn, event: Event) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.sleep(9), 0.001)
    await awaits(conn, event)


@case(awaited=True)
async def is_cancelled(conn: AsyncConn, event: Event) -> None:
    await awaits(conn, event)
    if is_third(event):
        task = asyncio.create_task(asyncio.sleep(9))
        task.cancel()
        await task


@case(awaited=True)
async def awaits_a_savepoint(conn: AsyncConn, event: Event) -> None:
    try:
        async with conn.transaction():
            await conn.execute(OPEN, account(event))
    except errors.UniqueViolation:
        await conn.execute(CREDIT, account(event))


def for_batches(one: Case) -> Callable[[Any, list[Event]], Awaitable[None] | None]:
    """Return a batch handler that calls the case's handler for each event."""

    def loop(conn: Conn, events: list[Event]) -> Any:
        return [one.function(conn, event) for event in events][-1]

    async def await_each(conn: AsyncConn, events: list[Event]) -> None:
        for event in events:
            await one.function(conn, event)

    return await_each if one.awaited else loop
