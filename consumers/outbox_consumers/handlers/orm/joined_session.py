"""Subclasses of the application's SQLAlchemy sessions, which work inside the transaction of an event.

The session joins that transaction with `join_transaction_mode="rollback_only"` (SQLAlchemy docs, Joining a
Session into an External Transaction). Its `commit` only flushes, so that `after_commit` listeners are not
called until the real commit.

In the subclass's method resolution order, JoinedSession comes between the application's class and Session. A
method that the application overrides therefore runs as usual, and its `super()` call reaches JoinedSession.

An `after_commit` listener usually processes a queue in `session.info`, which other listeners clear when the
session's transaction ends or is rolled back. In a joined session, the queue is cleared before `after_commit`
runs, so each `commit` saves a copy of the queues.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from copy import copy
from functools import cache
from typing import Any, Final, Protocol

from sqlalchemy import Connection, Engine, event, inspect
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction

from outbox_connectors.shared.postgres.drivers.sqlalchemy import refuse_commit_without_await
from outbox_consumers.errors import TransactionEndedByHandler, UsageError, warn_once
from outbox_consumers.handlers.orm.schema_maps import SchemaMaps

_MOST_FLUSHES: Final = 100  # as in Session.commit: a listener of a flush may add objects
_QUEUES: Final = (list, set, dict, deque)
# Methods of AsyncSession that the handler has to await; it is harmless to forget the others.
MUST_BE_AWAITED: Final = ("execute", "scalar", "scalars", "merge", "delete", "rollback", "run_sync")
_OTHER_COROUTINES: Final = ("commit", "connection", "flush", "get", "refresh", "stream")


class SessionOwner(Protocol):
    """The interface through which a session uses the transaction that it joins."""

    coroutines: list[Coroutine[Any, Any, Any]]
    refusal: Exception | None  # fails the attempt even if the handler catches it
    schema_maps: SchemaMaps

    def connection_for(self, bind: Engine | Connection, *, to_keep: bool) -> Engine | Connection:
        """Return the connection for a statement that the session would send to `bind`.

        The first call may wait for the engine's pool, and begins the transaction of the event. `to_keep` is
        true if the caller may use the connection later, after the session has chosen another bind.
        """

    def note_connection(self, connection: Connection) -> None:
        """Called when the session starts to use a connection. Other engines are restricted to reads."""

    def note_session_end(self) -> None:
        """Called when the session's own transaction has ended through `commit`, `rollback` or `close`."""

    def note_rollback(self) -> None:
        """Called when the session's own transaction has been rolled back. In a batch, the attempt fails."""

    def note_close(self) -> None:
        """Called before the handler closes the session. Uncommitted changes make the attempt fail."""


def _restoring_schemas(name: str) -> Any:
    """Return an override for a method of Session that may switch the connection to a tenant's schemas."""

    def call(self: JoinedSession, *arguments: Any, **options: Any) -> Any:
        is_constructed = hasattr(self, "outbox_owner")
        with self.outbox_owner.schema_maps.restored() if is_constructed else nullcontext():
            return getattr(super(JoinedSession, self), name)(*arguments, **options)

    return call


class JoinedSession(Session):
    """A base class that is inserted between the application's session class and Session."""

    outbox_owner: SessionOwner
    outbox_committed = False  # the handler has called `commit`
    outbox_names_bind = False  # `get_bind` returns the bind without connecting
    outbox_flushing = False  # `flush_for_commit` calls the listeners of `before_commit`
    outbox_deleted: list[object] | None = None  # objects that the real commit detaches
    _queues: dict[object, object] | None = None  # at the last `commit`, unless they were emptied since
    _emptied: tuple[dict[object, object], ...] = ()

    execute, scalar, scalars, flush = map(_restoring_schemas, ("execute", "scalar", "scalars", "flush"))
    bulk_save_objects = _restoring_schemas("bulk_save_objects")
    bulk_insert_mappings = _restoring_schemas("bulk_insert_mappings")
    bulk_update_mappings = _restoring_schemas("bulk_update_mappings")

    def connection(self, bind_arguments: Any = None, execution_options: Any = None) -> Connection:
        if bind := (bind_arguments or {}).get("bind"):  # SQLAlchemy would not call `get_bind`
            bind_arguments = {"bind": self.outbox_owner.connection_for(bind, to_keep=True)}
        return super().connection(bind_arguments, execution_options)

    def prepares_connections(self) -> bool:
        """Return whether the application has a listener for `after_begin`."""
        return any(listener is not _note_connection for listener in self.dispatch.after_begin)

    def begin(self, nested: bool = False) -> Any:
        transaction = super().begin(nested=nested)
        return transaction if nested else _Block(self, transaction)

    def commit(self) -> None:
        """Flush and end the session's own transaction. The event's transaction stays open."""
        transaction = self.flush_for_commit()

        # Closing calls listeners that may empty the queues which `after_commit` will need.
        self._queues = self._copy_queues()
        transaction.close()
        self._keep_emptied_queues()

        self.outbox_committed = True
        if self.expire_on_commit and not self.dispatch.after_commit:  # listeners read objects afterwards
            self.expire_all()

    def rollback(self) -> None:
        """Undo the session's work since its last `commit`. The event can still succeed afterwards."""
        super().rollback()
        self._keep_emptied_queues()

    def _copy_queues(self) -> dict[object, object]:
        return {key: copy(value) for key, value in self.info.items() if isinstance(value, _QUEUES)}

    def awaits_after_commit(self) -> bool:
        """Return whether `after_commit` is pending and the queues are unchanged since the last `commit`."""
        return bool(self.dispatch.after_commit) and self.is_active and self._queues == self._copy_queues()

    def _keep_emptied_queues(self) -> None:
        """Save the queues that were cleared since the last `commit`, for `call_after_commit`."""
        queues = (self._queues or {}).items()
        if emptied := {key: queue for key, queue in queues if queue and not self.info.get(key)}:
            self._emptied += (emptied,)
            self._queues = None

    def call_after_commit(self, *, flushed: bool) -> None:
        """Call the `after_commit` listeners after the real commit.

        `flushed` is true if the attempt ended with `flush_for_commit`.
        """
        # Show the listeners the saved queues of each `commit` in turn, then put back what was queued later.
        for emptied in self._emptied:
            later = {key: self.info.pop(key) for key in emptied if key in self.info}
            self.info.update(emptied)
            self.dispatch.after_commit(self)
            self.info.update({key: later.get(key, type(queue)()) for key, queue in emptied.items()})

        if flushed or self._queues is not None:
            self.dispatch.after_commit(self)

        for instance in self.outbox_deleted or ():
            if self.expire_on_commit and inspect(instance, raiseerr=True).deleted:
                self.expunge(instance)  # which calls the listeners of `deleted_to_detached`

    def flush_for_commit(self) -> SessionTransaction:
        """Perform the steps that precede the commit in `Session.commit`, and return the transaction."""
        transaction = self.get_transaction() or super().begin()
        while nested := self.get_nested_transaction():
            nested.commit()
        if not self.is_active:
            self.connection()  # raises an error with the reason

        self.outbox_flushing = True
        try:
            self.dispatch.before_commit(self)
        finally:
            self.outbox_flushing = False

        for _ in range(_MOST_FLUSHES):
            if not (self.new or self.deleted or self.dirty):
                return transaction
            self.flush()
        raise InvalidRequestError(
            "the session still has changes after repeated flushes; does a flush listener keep adding objects?"
        )

    def close(self) -> None:
        """Leave the session usable, regardless of `close_resets_only`."""
        self.outbox_owner.note_close()
        super().reset()
        self._keep_emptied_queues()

    reset = invalidate = close

    def close_for_good(self) -> None:
        """Close the session permanently. `close` leaves it usable."""
        super().close()


@event.listens_for(JoinedSession, "after_begin")
def _note_connection(session: JoinedSession, transaction: SessionTransaction, connection: Connection) -> None:
    """Notify the session's owner that the session has started to use a connection.

    Raises UsageError if the session is still being constructed, and so has no owner yet.
    """
    if not hasattr(session, "outbox_owner"):
        connection.close()
        raise UsageError(
            "the session ran a statement in its constructor, outside the event's transaction",
            remedy="move the statement from __init__ to an after_begin listener",
        )

    if transaction.parent is None:
        session.outbox_owner.note_connection(connection)


@event.listens_for(JoinedSession, "before_commit")
def _check_listeners(session: JoinedSession) -> None:
    _refuse_bypassing_commit(session)
    _warn_of_repeated_before_commit(session)


def _refuse_bypassing_commit(session: JoinedSession) -> None:
    """Reject a commit that bypasses `JoinedSession.commit`, if the session has `after_commit` listeners.

    SQLAlchemy's own commit leaves our transaction open too, but it calls those listeners at once.
    """
    if not session.outbox_flushing and not session.in_nested_transaction() and session.dispatch.after_commit:
        session.outbox_owner.refusal = TransactionEndedByHandler(
            "a handler called Session.commit(session) or get_transaction().commit(), which would run "
            "the after_commit listeners before the event is committed",
            remedy="call session.commit(), or super().commit() in a subclass",
        )
        raise session.outbox_owner.refusal


def _warn_of_repeated_before_commit(session: JoinedSession) -> None:
    own_listeners = (_check_listeners, refuse_commit_without_await)
    is_repeated = session._queues is not None and session.dispatch.after_commit
    if is_repeated and any(listener not in own_listeners for listener in session.dispatch.before_commit):
        warn_once(
            "a handler used its session after session.commit(), so before_commit listeners run twice before "
            "after_commit; commit only at the end of the handler, or make these listeners append to their "
            "saved state instead of overwriting it"
        )


@event.listens_for(JoinedSession, "persistent_to_deleted")
def _note_deleted(session: JoinedSession, instance: object) -> None:
    if session.outbox_deleted is None:
        session.outbox_deleted = []
    session.outbox_deleted.append(instance)


@event.listens_for(JoinedSession, "after_soft_rollback")
def _note_rollback(session: JoinedSession, transaction: SessionTransaction) -> None:
    if transaction.parent is None and hasattr(session, "outbox_owner"):
        session.outbox_owner.note_rollback()


@event.listens_for(JoinedSession, "after_transaction_end")
def _note_end(session: JoinedSession, transaction: SessionTransaction) -> None:
    if transaction.parent is None and hasattr(session, "outbox_owner"):
        session.outbox_owner.note_session_end()


class _Block:
    """The context manager returned by `session.begin()`. It commits through `JoinedSession.commit`.

    As in SQLAlchemy, the end of a block does not call the application's `commit` or `rollback`.
    """

    def __init__(self, session: JoinedSession, transaction: SessionTransaction) -> None:
        self._session = session
        self._transaction = transaction

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transaction, name)

    def __enter__(self) -> _Block:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            if error_type is None and self._session.is_active:
                self.commit()
        finally:
            if self._session.get_transaction() is self._transaction:
                JoinedSession.rollback(self._session)

    def commit(self) -> None:
        if self._session.get_transaction() is self._transaction:
            JoinedSession.commit(self._session)


@cache
def joined_class(base: type[Session]) -> type[JoinedSession]:
    """Return a subclass of a session class that joins a transaction. Methods and listeners are kept."""

    def get_bind(self: JoinedSession, *arguments: Any, **options: Any) -> Engine | Connection:
        bind = base.get_bind(self, *arguments, **options)  # the application chooses first
        if self.outbox_names_bind or not hasattr(self, "outbox_owner"):
            return bind

        # A flush passes its mapper by position. A ShardedSession first collects connections for all its rows.
        is_used_at_once = "clause" in options or (arguments and self.connection_callable is None)
        return self.outbox_owner.connection_for(bind, to_keep=not is_used_at_once)

    bases = (JoinedSession,) if base is Session else (base, JoinedSession)
    return type(base.__name__, bases, {"get_bind": get_bind})


@cache
def overrides(session_class: type, method: str) -> bool:
    """Return whether the application's session class overrides `method`."""
    return any(
        method in vars(base) and base is not JoinedSession and not _is_of_sqlalchemy(vars(base)[method])
        for base in session_class.__mro__[1:]
    )


def _is_of_sqlalchemy(method: object) -> bool:
    return getattr(method, "__module__", "").startswith("sqlalchemy.") and not hasattr(method, "__wrapped__")


@cache
def joined_async_class(base: Any) -> Any:
    """Return a subclass of an AsyncSession class that reports its coroutines to the session's owner."""

    def get_bind(self: Any, *arguments: Any, **options: Any) -> Any:
        self.sync_session.outbox_names_bind = True  # connecting would have to be awaited
        try:
            return base.get_bind(self, *arguments, **options)
        finally:
            self.sync_session.outbox_names_bind = False

    methods = {name: _with_tracking(getattr(base, name)) for name in (*MUST_BE_AWAITED, *_OTHER_COROUTINES)}
    return type(base.__name__, (base,), methods | {"get_bind": get_bind, "run_unnoted": base.run_sync})


def _with_tracking(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method to record each coroutine that it returns, so that a missing `await` can be detected."""

    def call(self: Any, *arguments: Any, **options: Any) -> Any:
        coroutine = method(self, *arguments, **options)
        self.sync_session.outbox_owner.coroutines.append(coroutine)
        return coroutine

    return call
