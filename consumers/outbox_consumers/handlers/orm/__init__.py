"""Handlers in the transaction of the application's ORM. Each ORM is one module, imported when it is used.

Whatever must be committed with a handler's writes runs on the ORM's connection. Everything else (offsets,
dead letters, leases) stays on our own psycopg connection, which is made from the ORM's settings.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Final

from outbox_connectors.shared.text.masking import Secret
from outbox_consumers import sql
from outbox_consumers.errors import NoConnection, Unreachable, UsageError
from outbox_consumers.handlers.orm.transaction import Orm
from outbox_consumers.handlers.session import ConsumerSession
from outbox_consumers.handlers.transaction import Session

__all__ = ["Orm", "check_handler", "dsn_of", "handler_session", "orm_of"]

# By package and class name, so that no ORM is imported to recognise its objects.
_MODULES: Final = {
    "sqlalchemy.sessionmaker": "sqlalchemy",
    "sqlalchemy.async_sessionmaker": "sqlalchemy",
    "django.ConnectionProxy": "django",
    "django.BaseDatabaseWrapper": "django",
}


def orm_of(sessions: object) -> Orm | None:
    """Return the ORM for the argument `sessions`, or None for None. Raises UsageError for anything else."""
    if sessions is None:
        return None
    for base in type(sessions).__mro__:
        if module := _MODULES.get(f"{base.__module__.partition('.')[0]}.{base.__name__}"):
            orm: Orm = import_module(f"{__name__}.{module}").adapt(sessions)
            return orm
    raise UsageError(
        f"sessions= was given a {type(sessions).__name__}, which cannot make a session for each event",
        remedy="pass sessionmaker(engine), async_sessionmaker(engine) or django.db.connection",
    )


class _DerivedDsn(Secret):
    """A connection string that is read from the ORM when it is needed: its settings may come later."""

    def __init__(self, orm: Orm) -> None:
        object.__setattr__(self, "_read", orm.dsn)

    def __getattr__(self, name: str) -> str:
        if name != "value":
            raise AttributeError(name)
        return str(vars(self)["_read"]())


def dsn_of(dsn: str | Secret, orm: Orm | None) -> Secret:
    """Return the connection string of our own connections: the one that was given, or else the ORM's."""
    if isinstance(dsn, Secret):
        return dsn
    return Secret(dsn) if dsn or orm is None else _DerivedDsn(orm)


def check_handler(orm: Orm | None, function: Callable[..., object], *, pipeline: bool = False) -> None:
    """Raise UsageError if a handler cannot work with the ORM's sessions."""
    if orm is None:
        return
    if pipeline:
        raise UsageError("pipeline=True is for handlers without an ORM", remedy="leave it out")
    name = getattr(function, "__name__", "the handler")
    while isinstance(function, partial):
        function = function.func
    layers = (function, inspect.unwrap(function), type(function).__call__)
    if any(map(inspect.iscoroutinefunction, layers)) != orm.asynchronous:
        raise orm.wrong_handler(name)


@contextmanager
def handler_session(orm: Orm | None, own: ConsumerSession, *, own_loop: bool) -> Iterator[Session]:
    """Yield the session of the handlers: the ORM's, after checking it, or else our own.

    Raises UsageError if the ORM's transactions cannot hold the claims, and Unreachable if it cannot connect.
    """
    if orm is None:
        yield own
        return
    with orm.used(own.runner if own_loop else None):
        session = orm.session(own.database, own.runner)
        try:
            _check(session, own)
            yield session
        finally:
            session.close()


def _check(session: Session, own: ConsumerSession) -> None:
    """Advisory locks belong to one database of one server, so a held lock proves that both are the same."""
    lock = {"lock": random.getrandbits(63)}
    with own.transaction() as ours:
        ours.execute(sql.get("lock_for_check").encode(), lock)
        try:
            with session.transaction(shared=True) as theirs:
                ((elsewhere, name, isolation),) = theirs.execute(sql.get("check_sessions").encode(), lock)
        except NoConnection as error:
            raise Unreachable(error.problem, remedy="check the ORM's connection settings") from error
    if elsewhere:
        raise UsageError(
            f"the sessions are bound to another database ({name}) than the inbox, or to another server",
            remedy="leave out dsn=, or point it at the database of the sessions",
        )
    if isolation != "read committed":
        raise UsageError(
            f"the sessions have the isolation level {isolation}, in which a claim could miss a parked event",
            remedy="give the consumer sessions with READ COMMITTED",
        )
