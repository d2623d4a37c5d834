"""Fail a handler that writes outside its transaction, through Django or SQLAlchemy.

Such a write is repeated with every retry, or lost if nobody commits it. Neither library is loaded here.
Writes are recognised by the statement's text, so a SELECT that calls a writing function is not detected.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from typing import Any, Final, NoReturn
from weakref import WeakSet

from outbox_consumers.errors import UsageError, warn_once
from outbox_consumers.handlers import django_connections
from outbox_consumers.handlers.inbox_database import InboxDatabase
from outbox_consumers.handlers.statements import writes
from outbox_consumers.handlers.transaction import HandlerTransaction

log = logging.getLogger("outbox_consumers")

_USE_ITS_SESSION: Final = (
    "write through the handler's first argument, which is your own session if the consumer has sessions="
)


@dataclass(slots=True, eq=False)
class _Handler:
    """A handler that is running."""

    event_type: str
    transaction: HandlerTransaction
    inbox_database: InboxDatabase
    unflushed: list[tuple[Any, Any]] = field(default_factory=list)  # separate sessions and their new objects

    def refuse(self, action: str, remedy: str) -> NoReturn:
        problem = f"the handler of {self.event_type} {action}, outside the transaction of its event"
        self.transaction.refusal = UsageError(problem, remedy=remedy)  # also if the handler catches it
        raise self.transaction.refusal


# A context variable follows the handler into its tasks, and into the threads of `sync_to_async`.
_current: Final[ContextVar[_Handler | None]] = ContextVar("outbox_handler", default=None)
# A thread that a handler starts does not inherit its context. A write during a handler is therefore suspect
# if its thread has never called a handler or served a request.
_running: Final[set[_Handler]] = set()
_thread: Final = threading.local()
_watched_sessions: Final[WeakSet[Any]] = WeakSet()


def install_hooks() -> None:
    """Watch the libraries that the application has imported so far. The hooks are never removed."""
    if django_connections.is_set_up():
        _watch_django()
    if "sqlalchemy" in sys.modules:
        _watch_sqlalchemy()


@contextmanager
def watch_handler(
    event_type: str, transaction: HandlerTransaction, inbox_database: InboxDatabase
) -> Iterator[None]:
    """Refuse writes to the inbox's database outside `transaction` during the block, before they are sent.

    If `transaction` belongs to Django, writes to its other databases are refused too, because a router may
    choose them unnoticed.
    """
    install_hooks()
    handler = _Handler(event_type, transaction, inbox_database)
    _running.add(handler)
    token = _current.set(handler)
    try:
        yield
    finally:
        _running.remove(handler)
        _current.reset(token)

    if handler.unflushed:
        _refuse_unflushed(handler)


# -- Django


def _watch_django() -> None:
    _watch_new_connections()
    _note_thread()
    for connection in django_connections.of_this_thread():
        _watch(connection)


@cache
def _watch_new_connections() -> None:
    import_module("django.db.backends.signals").connection_created.connect(_watch)
    import_module("django.core.signals").request_started.connect(_note_thread)


def _note_thread(**_: object) -> None:
    _thread.known = True


def _watch(connection: Any, **_: object) -> None:
    if _inspect not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _inspect)  # Django removes temporary wrappers from the end


def _inspect(execute: Callable[..., Any], statement: object, values: object, many: bool, context: Any) -> Any:
    """Execute a Django statement, unless it writes outside a handler's transaction.

    A write from a thread that cannot be attributed to a handler causes only a warning.
    """
    handler = _current.get()
    connection = context["connection"]

    if handler is None:
        if _running and not hasattr(_thread, "known") and writes(str(statement)):
            for suspect in list(_running)[:1]:
                _warn_of_thread(suspect.event_type)
    elif connection is not handler.transaction.django_connection and writes(str(statement)):
        _check_django_write(handler, connection)

    return execute(statement, values, many, context)


def _check_django_write(handler: _Handler, connection: Any) -> None:
    if (own := handler.transaction.django_connection) is not None:
        where = "another thread" if own.alias == connection.alias else f"the database {connection.alias!r}"
        handler.refuse(
            f"writes through {where}",
            f"write to {own.alias!r} in the handler's thread, or do it in transaction.on_commit()",
        )

    if connection.vendor == "postgresql" and handler.inbox_database.is_reached_by(connection.connection):
        handler.refuse(
            f"writes on Django's own connection {connection.alias!r}",
            "give the consumer sessions=django.db.connection, or write through the handler's first argument",
        )


@cache
def _warn_of_thread(event_type: str) -> None:
    log.warning(
        "thread %r wrote through Django while the handler of %s was running; if it did so for the handler, "
        "the write is outside the event's transaction and will be repeated after a retry or a crash",
        threading.current_thread().name, event_type,
    )  # fmt: skip


# -- SQLAlchemy


@cache
def _watch_sqlalchemy() -> None:
    sqlalchemy = sys.modules["sqlalchemy"]
    sqlalchemy.event.listen(sqlalchemy.engine.Engine, "before_cursor_execute", _check_statement)
    sqlalchemy.event.listen(
        import_module("sqlalchemy.orm").Session, "after_transaction_create", _watch_session
    )


def _check_statement(connection: Any, cursor: object, statement: str, *_: object) -> None:
    handler = _current.get()
    if handler is None or connection is handler.transaction.sqlalchemy_connection:
        return

    is_write = connection.dialect.name == "postgresql" and writes(statement)
    if is_write and handler.inbox_database.is_reached_by(connection.connection):
        handler.refuse("writes through a separate SQLAlchemy session or connection", _USE_ITS_SESSION)


def _watch_session(session: Any, transaction: object) -> None:
    """Look out for changes that a separate session never sends, because nobody flushes it."""
    if _current.get() is None or hasattr(session, "outbox_owner") or session in _watched_sessions:
        return

    _watched_sessions.add(session)
    listen = sys.modules["sqlalchemy.event"].listen
    listen(session, "transient_to_pending", _note_added)
    listen(session, "after_flush", _forget_added)
    listen(session, "after_soft_rollback", _forget_added)
    listen(session, "persistent_to_detached", _warn_if_modified)


def _note_added(session: Any, instance: object) -> None:
    if handler := _current.get():
        handler.unflushed.append((session, sys.modules["sqlalchemy"].inspect(instance)))


def _forget_added(session: Any, _: object) -> None:
    if handler := _current.get():
        handler.unflushed = [added for added in handler.unflushed if added[0] is not session]


def _refuse_unflushed(handler: _Handler) -> None:
    # An object that has an identity was moved to another session, which has written it.
    if any(state.identity is None for _, state in handler.unflushed):
        handler.refuse("adds an object to a separate session that it never commits", _USE_ITS_SESSION)


def _warn_if_modified(session: object, instance: object) -> None:
    # Only a suspicion: the handler may merge the object into its own session, or not want it saved.
    if (handler := _current.get()) and sys.modules["sqlalchemy"].inspect(instance).modified:
        warn_once(
            f"the handler of {handler.event_type} changes an object of a separate session, which is closed "
            f"without saving it; {_USE_ITS_SESSION}"
        )
