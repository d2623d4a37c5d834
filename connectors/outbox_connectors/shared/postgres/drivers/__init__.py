"""Run statements in the application's own transaction, with any supported driver or ORM.

Each driver has one adapter module, which is imported on first use. An adapter provides `join(held)`,
`join_async(held)` or both. An adapter for an ORM also provides `vendor_of(held)`.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable
from functools import lru_cache, wraps
from importlib import import_module
from typing import Any, Final, NamedTuple, TypeVar, cast

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.postgres.drivers.protocol import (
    AsyncConnectionOrSession,
    AsyncUserTransaction,
    ConnectionOrSession,
    Joined,
    PackedIds,
    Rows,
    Steps,
    UserTransaction,
    not_postgresql,
    run,
    run_async,
    sqlstate_of,
)

__all__ = [
    "AsyncConnectionOrSession",
    "AsyncUserTransaction",
    "ConnectionOrSession",
    "Joined",
    "PackedIds",
    "Rows",
    "Steps",
    "UserTransaction",
    "join_transaction",
    "join_transaction_async",
    "must_be_awaited",
    "run",
    "run_async",
    "sqlstate_of",
    "vendor_of",
]

F = TypeVar("F", bound=Callable[..., Any])


class _Kind(NamedTuple):
    adapter: str
    asynchronous: bool
    begin: str  # how its user opens a transaction


_NO_AUTOCOMMIT: Final = "use an engine without the isolation level AUTOCOMMIT"
_ATOMIC: Final = "call it inside `with transaction.atomic():`"
_ASYNC_BLOCK: Final = "call it inside `async with conn.transaction():`"
# By package and class name, so that no driver is imported to recognise its objects.
_KINDS: Final = {
    "psycopg.Connection": _Kind("psycopg3", False, "call it inside `with conn.transaction():`"),
    "psycopg.AsyncConnection": _Kind("psycopg3", True, _ASYNC_BLOCK),
    "psycopg2.connection": _Kind("psycopg2", False, "set conn.autocommit = False"),
    "asyncpg.Connection": _Kind("asyncpg", True, _ASYNC_BLOCK),
    "asyncpg.PoolConnectionProxy": _Kind("asyncpg", True, _ASYNC_BLOCK),
    "sqlalchemy.Connection": _Kind("sqlalchemy", False, _NO_AUTOCOMMIT),
    "sqlalchemy.Session": _Kind("sqlalchemy", False, _NO_AUTOCOMMIT),
    "sqlalchemy.scoped_session": _Kind("sqlalchemy", False, _NO_AUTOCOMMIT),
    "sqlalchemy.AsyncConnection": _Kind("sqlalchemy", True, _NO_AUTOCOMMIT),
    "sqlalchemy.AsyncSession": _Kind("sqlalchemy", True, _NO_AUTOCOMMIT),
    "sqlalchemy.async_scoped_session": _Kind("sqlalchemy", True, _NO_AUTOCOMMIT),
    "django.BaseDatabaseWrapper": _Kind("django", False, _ATOMIC),
    "django.ConnectionProxy": _Kind("django", False, _ATOMIC),
}


def join_transaction(
    held: object,
    caller: str,
    *,
    allow_autocommit: bool = False,
    allow_sqlite: bool = False,
    expect_commit: bool = False,
) -> UserTransaction:
    """Return the transaction of a connection or session, after flushing the ORM's pending changes.

    The result is valid until that transaction ends. `caller`, such as "claim()", is used in error messages.

    Raises UsageError if `held` is unsupported, asynchronous, closed or not connected to PostgreSQL, or is a
    SQLAlchemy session that has not begun a transaction.

    Unless `allow_autocommit` is set, autocommit mode outside a transaction also raises UsageError. If only
    the transaction of Django's TestCase prevents that error, a MissingAtomicWarning is issued.

    With `expect_commit`, a SQLAlchemy session raises UsageError if it is closed without a commit or rollback.
    With `allow_sqlite`, an ORM on SQLite is accepted too, but our statements cannot be executed there.
    """
    kind = _kind_of(held, caller, asynchronous=False)
    try:
        _check_vendor(held, allow_sqlite)
        transaction: UserTransaction = _adapter(kind.adapter).join(held)
    except UsageError as error:
        error.where = caller
        raise

    if transaction.autocommit and not allow_autocommit:
        raise _outside_transaction(caller, kind)
    if kind.adapter == "django" and "django.test" in sys.modules and not allow_autocommit:
        _adapter(kind.adapter).warn_of_missing_atomic(held, caller)
    if expect_commit and kind.adapter == "sqlalchemy" and not transaction.autocommit:
        _adapter(kind.adapter).expect_commit(held, caller)
    return transaction


async def join_transaction_async(
    held: object,
    caller: str,
    *,
    allow_autocommit: bool = False,
    allow_sqlite: bool = False,
    expect_commit: bool = False,
) -> AsyncUserTransaction:
    """Return the transaction of an asynchronous connection or session; see `join_transaction`.

    In a handler, this may wait for a connection of the pool.
    """
    kind = _kind_of(held, caller, asynchronous=True)
    try:
        _check_vendor(held, allow_sqlite)
        transaction: AsyncUserTransaction = await _adapter(kind.adapter).join_async(held)
    except UsageError as error:
        error.where = caller
        raise

    if transaction.autocommit and not allow_autocommit:
        raise _outside_transaction(caller, kind)
    if expect_commit and kind.adapter == "sqlalchemy" and not transaction.autocommit:
        _adapter(kind.adapter).expect_commit(held, caller)
    return transaction


def vendor_of(held: object) -> str:
    """Return the kind of database behind a connection or session, such as "postgresql" or "sqlite"."""
    cls: type = held.__class__
    kind = _known(cls)
    if kind is not None and kind.adapter in ("django", "sqlalchemy"):
        return str(_adapter(kind.adapter).vendor_of(held))
    return "postgresql"


def _check_vendor(held: object, allow_sqlite: bool) -> None:
    vendor = vendor_of(held)
    if vendor != "postgresql" and not (allow_sqlite and vendor == "sqlite"):
        raise not_postgresql(vendor)


def must_be_awaited(function: F) -> F:
    """Prevent a SQLAlchemy session or a handler from committing if a call of this function was not awaited.

    Plain drivers have no pre-commit hook, so their users only get Python's "was never awaited" warning.
    """

    @wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        coroutine = function(*arguments, **options)
        held: Any
        for held in (*arguments[:2], options.get("conn")):  # the second, if the function is a method
            if (kind := _known(held.__class__)) and kind.adapter == "sqlalchemy":
                _adapter(kind.adapter).expect_await(held, coroutine)
            elif kind and hasattr(held, "expect_await"):  # the connection of a handler
                held.expect_await(coroutine)
        return coroutine

    # Mark the wrapper as a coroutine function, for tools that check this, such as unittest.mock.
    if mark := getattr(inspect, "markcoroutinefunction", None):  # Python 3.12 and later
        return cast(F, mark(call))
    marked: Any = call
    marked._is_coroutine = cast(Any, asyncio.coroutines)._is_coroutine
    return cast(F, marked)


@lru_cache
def _adapter(name: str) -> Any:
    if name == "sqlalchemy" and (version := sys.modules[name].__version__).startswith(("0.", "1.")):
        raise UsageError(f"SQLAlchemy 2 is needed, not {version}", remedy="pip install 'SQLAlchemy>=2'")
    return import_module(f"{__name__}.{name}")


@lru_cache
def _known(cls: type) -> _Kind | None:
    """Return the kind of a class or of its nearest known base class, or None if it has no adapter."""
    names = (f"{base.__module__.partition('.')[0]}.{base.__name__}" for base in cls.__mro__)
    return next((_KINDS[name] for name in names if name in _KINDS), None)


def _kind_of(held: object, caller: str, *, asynchronous: bool) -> _Kind:
    """Return the kind of a connection or session.

    `asynchronous` specifies whether the caller needs an asynchronous or a blocking connection. Raises
    UsageError if `held` does not match, or has no adapter.
    """
    cls: type = held.__class__  # not type(): the proxies of tracing libraries show what they wrap here
    kind = _known(cls)
    if kind is not None and kind.asynchronous == asynchronous:
        return kind

    name = f"{cls.__module__}.{cls.__qualname__}".removeprefix("builtins.")
    if kind is None and inspect.isawaitable(held) and not hasattr(held, "acquire"):  # a pool is awaitable
        problem = f"a {name} is not a connection yet"
        remedy = "put `await` before the call that returned it"
    elif kind is None:
        problem = f"a {name} is not a connection to PostgreSQL"
        remedy = "pass a psycopg, psycopg2, asyncpg or Django connection, or a SQLAlchemy session"
    elif kind.asynchronous:
        problem = f"a {name} is asynchronous"
        remedy = f"use `await {caller.replace('()', '_async(...)')}`"
    else:
        problem = f"a {name} is not asynchronous"
        remedy = f"call {caller.replace('_async', '')}"
    raise UsageError(problem, remedy=remedy, where=caller)


def _outside_transaction(caller: str, kind: _Kind) -> UsageError:
    return UsageError(
        "the connection is in autocommit mode outside a transaction, so this would be committed without "
        "your data",
        remedy=kind.begin,
        where=caller,
    )
