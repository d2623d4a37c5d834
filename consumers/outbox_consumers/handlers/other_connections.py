"""Detect a handler that writes outside its transaction, through Django or a SQLAlchemy session.

Such a write is repeated with every retry, or lost if nobody commits it. Neither library is imported here.
Writes are recognised by the statement's text, so a SELECT that calls a writing function is not detected.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, Final
from weakref import WeakSet

from outbox_consumers.errors import UsageError, warn_once
from outbox_consumers.handlers.statements import writes
from outbox_consumers.handlers.transaction import HandlerTransaction

log = logging.getLogger("outbox_consumers")


# While a handler runs: its event type and its transaction.
# A context variable follows the handler into the threads of `sync_to_async`.
RUNNING: Final[ContextVar[tuple[str, HandlerTransaction] | None]] = ContextVar("outbox_handler", default=None)
# A thread that a handler starts does not inherit its context. A write during a handler is therefore suspect
# if its thread has never called a handler or served a request.
_running: Final[dict[HandlerTransaction, str]] = {}  # event types
_thread: Final = threading.local()
_watched_sessions: Final[WeakSet[Any]] = WeakSet()


@contextmanager
def watch_handler(event_type: str, transaction: HandlerTransaction) -> Iterator[None]:
    """Watch for writes outside `transaction` during the block.

    The ORM hooks remain installed afterwards. If `transaction` is a Django transaction, a write on another
    Django connection fails the attempt. Other such writes cause a warning.
    """
    _watch_django()
    if "sqlalchemy.orm" in sys.modules:
        _watch_sqlalchemy()

    _running[transaction] = event_type
    token = RUNNING.set((event_type, transaction))
    try:
        yield
    finally:
        del _running[transaction]
        RUNNING.reset(token)


def _django_connections() -> list[Any]:
    db = sys.modules.get("django.db")
    if db is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(db.connections.all(initialized_only=True))


def reset_django_queries() -> None:
    """Empty the query log of this thread's Django connections, as the start of a request would.

    In a test, which has an open transaction, the log is kept for `assertNumQueries`.
    """
    connections = _django_connections()
    if connections and not any(connection.in_atomic_block for connection in connections):
        sys.modules["django.db"].reset_queries()


def release_django() -> None:
    """Close this thread's broken or pooled Django connections, as Django does at the end of a request.

    The next statement on such a database, for example a replica, then gets a new connection.
    """
    for connection in _django_connections():
        if connection.connection is None or connection.in_atomic_block:
            continue
        closed = getattr(connection.connection, "closed", False)
        lost = closed or (connection.errors_occurred and not connection.is_usable())
        connection.errors_occurred = False
        if lost or connection.settings_dict["OPTIONS"].get("pool"):
            with suppress(sys.modules["django.db"].Error):
                connection.close()


def _watch_django() -> None:
    signals = sys.modules.get("django.db.backends.signals")
    if signals is not None and sys.modules["django.conf"].settings.configured:
        _watch_new(signals.connection_created)
        _note_thread()
        for connection in _django_connections():
            _watch(connection)


@cache
def _watch_new(connection_created: Any) -> None:
    connection_created.connect(_watch)
    sys.modules["django.core.signals"].request_started.connect(_note_thread)


def _note_thread(**_: object) -> None:
    _thread.known = True


def _watch(connection: Any, **_: object) -> None:
    if _inspect not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _inspect)  # Django removes temporary wrappers from the end


def _inspect(execute: Callable[..., Any], statement: object, values: object, many: bool, context: Any) -> Any:
    """Execute a Django statement, after checking whether it writes outside a handler's transaction.

    If the handler runs in a Django transaction, such a write is rejected and fails the attempt. Otherwise a
    warning is logged. A write from a thread that cannot be attributed to a handler also causes only a
    warning.
    """
    running = RUNNING.get()
    connection = context["connection"]

    if running is not None and connection is not running[1].django_connection and writes(str(statement)):
        event_type, transaction = running
        if transaction.django_connection is not None:
            alias = transaction.django_connection.alias
            where = "another thread" if alias == connection.alias else f"the database {connection.alias!r}"
            transaction.refusal = UsageError(  # the handler may not see an error in another thread
                f"the handler of {event_type} writes through {where}, outside the transaction of its event",
                remedy=f"write to {alias!r} in the handler's thread, or do it in transaction.on_commit()",
            )
            raise transaction.refusal

        warn_once(
            f"the handler of {event_type} writes on Django's own connection {connection.alias!r}, outside "
            "the transaction of its event, so a retry or a crash repeats the write; "
            "pass sessions=django.db.connection instead of dsn="
        )
    elif running is None and not hasattr(_thread, "known") and _running and writes(str(statement)):
        for event_type in list(_running.values())[:1]:
            _warn_of_thread(event_type)

    return execute(statement, values, many, context)


@cache
def _warn_of_thread(event_type: str) -> None:
    log.warning(
        "thread %r wrote through Django while the handler of %s was running; if it did so for the handler, "
        "the write is outside the event's transaction and will be repeated after a retry or a crash",
        threading.current_thread().name, event_type,
    )  # fmt: skip


@cache
def _watch_sqlalchemy() -> None:
    sessions = sys.modules["sqlalchemy.orm"].Session
    sys.modules["sqlalchemy.event"].listen(sessions, "after_transaction_create", _watch_session)


def _watch_session(session: Any, transaction: object) -> None:
    if RUNNING.get() is None or hasattr(session, "outbox_owner") or session in _watched_sessions:
        return
    _watched_sessions.add(session)
    sqlalchemy = sys.modules["sqlalchemy"]

    def note_write(*_: object) -> None:
        if running := RUNNING.get():
            warn_once(
                f"the handler of {running[0]} writes to or commits a separate session, outside the "
                "event's transaction, so the write may be repeated or lost; pass your sessionmaker or "
                "scoped session as sessions=, and use the session that the handler receives"
            )

    def note_statement(connection: object, cursor: object, statement: str, *_: object) -> None:
        if writes(statement):
            note_write()

    def note_connection(session: object, transaction: object, connection: object) -> None:
        if RUNNING.get() is not None:
            sqlalchemy.event.listen(connection, "before_cursor_execute", note_statement)

    def note_detached(session: object, instance: object) -> None:
        if sqlalchemy.inspect(instance).modified:
            note_write()

    sqlalchemy.event.listen(session, "after_begin", note_connection)
    sqlalchemy.event.listen(session, "transient_to_pending", note_write)
    sqlalchemy.event.listen(session, "persistent_to_detached", note_detached)
