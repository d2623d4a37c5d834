"""Subclasses of the application's SQLAlchemy sessions, which work inside the transaction of an event.

The session joins that transaction with `join_transaction_mode="rollback_only"` (SQLAlchemy docs, Joining a
Session into an External Transaction). Its `commit` only flushes, so that listeners of `after_commit` wait for
the real commit.

Such a listener usually works off a queue in `session.info`, which other listeners empty when the session's
transaction ends or is rolled back. That now comes first, so the queues of each `commit` are kept for it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine
from copy import copy
from functools import cache
from typing import Any, Final, Protocol

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction

_MOST_FLUSHES: Final = 100  # as in Session.commit: a listener of a flush may add objects
_QUEUES: Final = (list, set, dict, deque)
# Methods of AsyncSession that the handler has to await; it is harmless to forget the others.
MUST_BE_AWAITED: Final = ("execute", "scalar", "scalars", "merge", "delete", "rollback", "run_sync")
_OTHER_COROUTINES: Final = ("commit", "connection", "flush", "get", "refresh", "stream")


class SessionOwner(Protocol):
    """What a session needs of the transaction that it joins."""

    coroutines: list[Coroutine[Any, Any, Any]]

    def connection_for(self, bind: Engine | Connection) -> Engine | Connection:
        """Return the connection for a statement that the session would send to `bind`."""

    def note_connection(self, connection: Connection) -> None:
        """The session has begun to use a connection, which may be of another engine."""

    def note_session_end(self) -> None:
        """The session's own transaction has ended, by its `commit`, `rollback` or `close`."""

    def note_close(self) -> None:
        """The handler is about to close the session."""


class JoinedSession(Session):
    """Goes before the application's class of sessions in a subclass."""

    outbox_owner: SessionOwner
    outbox_committed = False  # the handler has called `commit`
    _queues: dict[object, object] | None = None  # at the last `commit`, unless they were emptied since
    _emptied: tuple[dict[object, object], ...] = ()

    def get_bind(self, *arguments: Any, **options: Any) -> Engine | Connection:
        return self.outbox_owner.connection_for(self.usual_bind(*arguments, **options))

    def usual_bind(self, *arguments: Any, **options: Any) -> Any:
        return super().get_bind(*arguments, **options)

    def begin(self, nested: bool = False) -> Any:
        transaction = super().begin(nested=nested)
        return transaction if nested else _Block(self, transaction)

    def commit(self) -> None:
        transaction = self.flush_for_commit()
        self._queues = {key: copy(value) for key, value in self.info.items() if isinstance(value, _QUEUES)}
        transaction.close()
        self._keep_emptied_queues()
        self.outbox_committed = True
        if self.expire_on_commit and not self.dispatch.after_commit:  # listeners read objects afterwards
            self.expire_all()

    def rollback(self) -> None:
        super().rollback()
        self._keep_emptied_queues()

    def _keep_emptied_queues(self) -> None:
        queues = (self._queues or {}).items()
        if emptied := {key: queue for key, queue in queues if queue and not self.info.get(key)}:
            self._emptied += (emptied,)
            self._queues = None

    def call_after_commit(self, *, flushed: bool) -> None:
        """Call the listeners, after the real commit. `flushed` says that `flush_for_commit` came last."""
        for emptied in self._emptied:
            later = {key: self.info.pop(key) for key in emptied if key in self.info}
            self.info.update(emptied)
            self.dispatch.after_commit(self)
            self.info.update({key: later.get(key, type(queue)()) for key, queue in emptied.items()})
        if flushed or self._queues is not None:
            self.dispatch.after_commit(self)

    def flush_for_commit(self) -> SessionTransaction:
        """Do what `Session.commit` does before it commits, and return the transaction."""
        transaction = self.get_transaction() or super().begin()
        while nested := self.get_nested_transaction():
            nested.commit()
        if not self.is_active:
            self.connection()  # raises the error that tells why
        self.dispatch.before_commit(self)
        for _ in range(_MOST_FLUSHES):
            if not (self.new or self.deleted or self.dirty):
                return transaction
            self.flush()
        raise InvalidRequestError("the session is never clean: does a listener of its flush add objects?")

    def close(self) -> None:
        """Leave the session usable, whatever `close_resets_only` says."""
        self.outbox_owner.note_close()
        super().reset()
        self._keep_emptied_queues()

    reset = invalidate = close

    def close_for_good(self) -> None:
        super().close()


@event.listens_for(JoinedSession, "after_begin")
def _note_connection(session: JoinedSession, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.parent is None:
        session.outbox_owner.note_connection(connection)


@event.listens_for(JoinedSession, "after_transaction_end")
def _note_end(session: JoinedSession, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        session.outbox_owner.note_session_end()


class _Block:
    """What `session.begin()` returns. It ends with the session's `commit` instead of the transaction's."""

    def __init__(self, session: JoinedSession, transaction: SessionTransaction) -> None:
        self._session = session
        self._transaction = transaction

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transaction, name)

    def __enter__(self) -> _Block:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None and self._session.is_active:
                self.commit()
        finally:
            if self._session.get_transaction() is self._transaction:
                self._session.rollback()

    def commit(self) -> None:
        if self._session.get_transaction() is self._transaction:
            self._session.commit()


@cache
def joined_class(base: type[Session]) -> type[JoinedSession]:
    """Derive from a class of sessions, with its methods and listeners, one that joins a transaction."""
    return type(base.__name__, (JoinedSession, base), {})


@cache
def joined_async_class(base: Any) -> Any:
    """Derive from a class of asynchronous sessions one that tells its owner of its coroutines."""

    def get_bind(self: Any, *arguments: Any, **options: Any) -> Any:
        return self.sync_session.usual_bind(*arguments, **options)  # connecting would have to be awaited

    methods = {name: _noted(getattr(base, name)) for name in (*MUST_BE_AWAITED, *_OTHER_COROUTINES)}
    return type(base.__name__, (base,), methods | {"get_bind": get_bind, "run_unnoted": base.run_sync})


def _noted(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: Any, *arguments: Any, **options: Any) -> Any:
        coroutine = method(self, *arguments, **options)
        self.sync_session.outbox_owner.coroutines.append(coroutine)
        return coroutine

    return call
