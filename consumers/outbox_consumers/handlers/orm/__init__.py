"""Run handlers in the transaction of the application's ORM. Each ORM's module is imported on demand.

Statements that must commit with a handler's writes run on the ORM's connection. Everything else, such as
offsets, dead letters and leases, uses the consumer's own psycopg connection. By default, that connection is
opened with the ORM's settings.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from importlib import import_module
from typing import Final

import psycopg

from outbox_connectors.shared.postgres.drivers import Rows, sqlstate_of
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers import sql
from outbox_consumers.errors import NoConnection, Unreachable, UsageError
from outbox_consumers.handlers import outside_writes
from outbox_consumers.handlers.database import BookkeepingConnection, ComputedDsn, Dsn, secret_of
from outbox_consumers.handlers.executor import Call, Executor, run_blocking
from outbox_consumers.handlers.orm.base import Orm
from outbox_consumers.handlers.orm.connection_limit import ConnectionLimit
from outbox_consumers.handlers.pool import Pool
from outbox_consumers.handlers.psycopg_transaction import psycopg_transactions
from outbox_consumers.handlers.retry import is_database_error
from outbox_consumers.handlers.routes import is_asynchronous
from outbox_consumers.handlers.statements import TransactionSettings, closing_in_role, local_settings
from outbox_consumers.handlers.transaction import NewTransaction, no_connection
from outbox_consumers.handlers.versions import require_supported

__all__ = ["Orm", "check_handler", "dsn_of", "handler_transactions", "orm_of", "pool_size_of"]

DEFAULT_POOL_SIZE: Final = 10

# By package and class name, so that no ORM is imported to recognise its objects.
_ORMS: Final = {
    "sqlalchemy.sessionmaker": "SQLAlchemy",
    "sqlalchemy.async_sessionmaker": "SQLAlchemy",
    "sqlalchemy.scoped_session": "SQLAlchemy",
    "sqlalchemy.async_scoped_session": "SQLAlchemy",
    "django.ConnectionProxy": "Django",
    "django.BaseDatabaseWrapper": "Django",
}


def orm_of(sessions: object) -> Orm | None:
    """Return the ORM adapter for the `sessions` argument, or None if `sessions` is None.

    Raises UsageError if the argument is not supported, or if psycopg or the ORM is too old.
    """
    require_supported("psycopg", psycopg.__version__)
    if sessions is None:
        return None

    for base in type(sessions).__mro__:
        if package := _ORMS.get(f"{base.__module__.partition('.')[0]}.{base.__name__}"):
            require_supported(package, sys.modules[package.lower()].__version__)
            orm: Orm = import_module(f"{__name__}.{package.lower()}").adapt(sessions)
            return orm
    raise UsageError(
        f"sessions= was given a {type(sessions).__name__}, which is not a supported session factory",
        remedy="pass sessionmaker(engine), async_sessionmaker(engine), a scoped_session such as "
        "Flask-SQLAlchemy's db.session, or django.db.connection",
    )


def dsn_of(dsn: Dsn, orm: Orm | None) -> Secret:
    """Return the connection string for the consumer's own connections. It defaults to that of the ORM."""
    if orm is not None and dsn in ("", None):
        return ComputedDsn(orm.dsn)  # the ORM's settings may come later
    return secret_of(dsn)


def pool_size_of(pool_size: int | None, concurrency: int, orm: Orm | None) -> int:
    """Return how many connections the handlers may hold at once. Raises UsageError for invalid limits."""
    size = DEFAULT_POOL_SIZE if pool_size is None else pool_size
    if concurrency < 1 or size < 1:
        raise UsageError(f"concurrency={concurrency}, pool_size={size}: both must be at least 1")

    if orm is None or not orm.connection_per_thread:
        return min(size, concurrency)
    if pool_size is not None and pool_size < concurrency:
        raise UsageError(
            f"pool_size={pool_size} is too small for concurrency={concurrency}, "
            "because Django uses a separate connection for each running handler",
            remedy=f"set concurrency={pool_size}, or omit pool_size",
        )
    return concurrency


def check_handler(orm: Orm | None, function: Callable[..., object]) -> None:
    """Raise UsageError if a handler cannot work with the ORM's sessions."""
    if orm is not None and is_asynchronous(function) != orm.asynchronous:
        raise orm.wrong_handler(getattr(function, "__name__", "the handler"))


@contextmanager
def handler_transactions(
    orm: Orm | None, own: BookkeepingConnection, pool: Pool, executor: Executor
) -> Iterator[NewTransaction]:
    """Yield a factory for the handlers' transactions, which use `orm`, or `pool` if `orm` is None.

    The ORM is checked first. The check runs a transaction on `own` and waits for an ORM connection. Raises
    UsageError if the ORM's database or isolation level is unsuitable for claims, and Unreachable if the ORM
    cannot connect.

    ORM transactions use at most `pool.size` connections. If `own.database` has a label when a transaction is
    created, the label becomes its application_name.
    """
    outside_writes.install_hooks()  # before other threads open connections that handlers will share
    if orm is None:
        yield psycopg_transactions(own.database, pool)
        return

    with orm.prepare_run(executor):
        role, may_use_plpgsql = _check(orm, own, executor)
        limit = ConnectionLimit(pool.size)

        @lru_cache(maxsize=1)
        def settings(label: str) -> TransactionSettings:
            opening = local_settings(own.database)
            closing = closing_in_role(role)
            return TransactionSettings(opening, closing, own.database.idle_timeout, may_use_plpgsql)

        yield lambda asynchronous: orm.transaction(settings(own.database.label), limit)


def _check(orm: Orm, own: BookkeepingConnection, executor: Executor) -> tuple[str, bool]:
    """Check the ORM's connection. Return its `role` setting and whether it may use PL/pgSQL.

    The `role` setting is "none" unless a role was set.

    To verify that both connections use the same database, each tries to take the same advisory lock. The
    second attempt succeeds only on a different database or server.
    """
    lock = {"lock": random.getrandbits(63)}
    rows: Rows = []

    async def ask(call: Call) -> None:
        theirs = orm.transaction(TransactionSettings(local_settings(own.database)), ConnectionLimit(1))
        try:
            rows.extend(await theirs.execute(sql.get("check_sessions"), lock))
        except Exception as error:
            if is_database_error(error) and sqlstate_of(error) is None:  # the server has not answered
                raise no_connection(error) from error
            raise
        finally:
            await theirs.close()

    with own.transaction() as ours:
        ours.execute(sql.get("lock_for_check"), lock)
        try:
            if orm.asynchronous:
                executor.run_in_loop(ask)
            else:
                run_blocking(ask(Call()))
        except NoConnection as error:
            raise Unreachable(
                f"the ORM cannot connect to the database: {error.problem}",
                remedy="check the ORM's connection settings",
            ) from error

    ((elsewhere, name, isolation, role, may_use_plpgsql),) = rows
    if elsewhere:
        raise UsageError(
            f"the ORM is connected to another database ({name}) or server, not to the inbox's database",
            remedy="leave out dsn=, or point it at the ORM's database",
        )
    if isolation != "read committed":
        raise UsageError(
            f"the ORM uses the isolation level {isolation}, at which the consumer could miss a parked event",
            remedy="pass sessions= that use READ COMMITTED, and lock each row that a handler reads and then "
            "changes, with with_for_update() or select_for_update(). Otherwise concurrent updates are lost",
        )
    return str(role), bool(may_use_plpgsql)
