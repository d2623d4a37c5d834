"""Send the consumer's statements in the round trips of asyncpg's own BEGIN and COMMIT.

SQLAlchemy and asyncpg still begin and end the transaction, so streams, savepoints and rollbacks work as
usual. A mixin for asyncpg's Connection adds a script to the text of those two statements. This relies on
asyncpg sending them through `execute`, which is not documented, so `works_with` tests it at startup.

The functions that do I/O must run in the synchronous code behind an AsyncSession.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache
from importlib import import_module
from typing import Any, Final

from sqlalchemy import Engine, event

from outbox_connectors.shared.postgres.drivers import sqlstate_of

log = logging.getLogger("outbox_consumers")

_NOT_SENT: Final = "-- begin"  # passed to a cursor's `executemany`, so that SQLAlchemy begins a transaction


class _ScriptMixin:
    """A mixin for asyncpg's Connection. It changes nothing unless a script is set, and sends each once."""

    outbox_after_begin = ""
    outbox_before_commit = ""

    async def execute(self: Any, query: str, *arguments: Any, **options: Any) -> Any:
        execute = super().execute  # type: ignore[misc]
        if self.outbox_after_begin and query.startswith("BEGIN"):
            query, self.outbox_after_begin = f"{query};{self.outbox_after_begin}", ""
        if not (self.outbox_before_commit and query.startswith("COMMIT")):
            return await execute(query, *arguments, **options)

        query, self.outbox_before_commit = f"{self.outbox_before_commit};{query}", ""
        try:
            return await execute(query, *arguments, **options)
        except Exception as error:
            # The callers assume that a failed COMMIT has ended the transaction, but the server skipped it.
            if sqlstate_of(error) and not self.is_closed() and self.is_in_transaction():
                with suppress(Exception):  # the connection is then discarded
                    await execute("ROLLBACK")
            raise

    async def executemany(self, command: str, *arguments: Any, **options: Any) -> Any:
        if command == _NOT_SENT:
            return None
        return await super().executemany(command, *arguments, **options)  # type: ignore[misc]


def install(engine: Engine) -> None:
    """Add the mixin to the connections that the engine opens from now on."""
    if not event.contains(engine.dialect, "do_connect", _choose_class):
        event.listen(engine.dialect, "do_connect", _choose_class)


def _choose_class(dialect: object, record: object, arguments: object, options: dict[str, Any]) -> None:
    if "async_creator_fn" not in options:  # the application's function may not accept a class
        base = options.get("connection_class") or import_module("asyncpg").Connection
        options["connection_class"] = _with_mixin(base)


@cache
def _with_mixin(base: type) -> type:
    return base if _ScriptMixin in base.__mro__ else type(base.__name__, (_ScriptMixin, base), {})


def has_mixin(raw: object) -> bool:
    """Return whether the driver's connection was opened after `install`."""
    return _ScriptMixin in type(raw).__mro__  # asyncpg's metaclass makes `isinstance` true for any connection


def works_with(engine: Engine) -> bool:
    """Return whether a new connection of the engine sends both scripts. Opens and closes one connection."""
    pool = engine.pool.recreate()
    try:
        with closing(pool.connect()) as pooled:
            raw: Any = pooled.driver_connection
            has_begun = has_mixin(raw) and begin(pooled, "SELECT") and raw.is_in_transaction()
            return has_begun and commit(raw, "SELECT", pooled.commit) and not raw.is_in_transaction()
    except Exception as error:
        log.debug("cannot test how asyncpg begins and commits: %r", error)
        return False
    finally:
        pool.dispose()


def begin(pooled: Any, script: str) -> bool:
    """Begin a transaction on SQLAlchemy's pooled connection. Return whether `script` was sent with BEGIN."""
    raw = pooled.driver_connection
    raw.outbox_after_begin = script
    try:
        with closing(pooled.cursor()) as cursor:
            cursor.executemany(_NOT_SENT, ())
        return not raw.outbox_after_begin
    finally:
        raw.outbox_after_begin = ""


def commit(raw: Any, script: str, commit_in_orm: Callable[[], None]) -> bool:
    """Call `commit_in_orm`. Return whether `script` was sent with the COMMIT on the driver's connection."""
    raw.outbox_before_commit = script
    try:
        commit_in_orm()
        return not raw.outbox_before_commit
    finally:
        raw.outbox_before_commit = ""
