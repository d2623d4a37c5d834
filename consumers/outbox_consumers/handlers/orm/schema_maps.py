"""Let the engines of several tenants use the one connection of an event's transaction.

A tenant's engine is created with `engine.execution_options(schema_translate_map=...)`. SQLAlchemy normally
opens a Connection for each engine. Here, the map of the one Connection is switched instead.

The difficulty is code that keeps the Connection while another map is needed. A flush does that while it calls
listeners, and so may a handler after `session.connection()`. Each statement and flush of the session
therefore restores the previous map. If that is not enough to know the map, the statement is rejected.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeAlias

from sqlalchemy import Connection, Engine

_OPTION: Final = "schema_translate_map"
_HARMLESS_OPTIONS: Final = (_OPTION, "logging_token", "compiled_cache")

_Key: TypeAlias = frozenset[tuple[str | None, str | None]]  # the items of an engine's map


def differ_only_in_schemas(one: Engine, other: Engine) -> bool:
    """Return whether two engines can share a transaction.

    Any other option could set an isolation level, or tell a listener of the application to choose a shard.
    """

    def options(engine: Engine) -> dict[str, object]:
        given = engine.get_execution_options()
        return {name: value for name, value in given.items() if name not in _HARMLESS_OPTIONS}

    return one.pool is other.pool and options(one) == options(other)


class SchemaMaps:
    """Switches the map of a Connection. `home` is the bind that the Connection is set up for at first."""

    def __init__(self, home: Engine | Connection) -> None:
        self._home = self._current = _key_of(home)
        self._connection: Connection | None = None
        self._left: dict[_Key, Any] = {}  # the Connection's maps, which a handler may have replaced
        self._lent: set[_Key] = set()  # for which the handler has received the Connection itself
        self._depth = 0  # statements and flushes of the session that are running

    def choose(self, connection: Connection, bind: Engine | Connection, *, to_keep: bool) -> bool:
        """Switch to the map of `bind`. Return False instead if a running flush may need the present map.

        `to_keep` is true if the application receives the Connection, and false if the session uses it.
        """
        key = _key_of(bind)
        if not self._depth:
            self._lent.add(key)
        elif to_keep and key != self._current:
            return False

        self._connection = connection
        self._switch(key)
        return True

    def is_ambiguous(self, context: Any) -> bool:
        """Return whether a statement needs a map, but was sent through a Connection that has had several."""
        if self._depth or len(self._lent) < 2 or context is None:
            return False
        statement = context.invoked_statement
        return bool(context.isddl or (statement is not None and (statement.is_dml or statement.is_select)))

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Wrap a statement or a flush of the session, and restore the present map afterwards."""
        before = self._current
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            self._switch(before)

    def note_session_end(self) -> None:
        """Note that the session's transaction has ended, after which its Connection must not be used."""
        self._lent.clear()

    def reset(self) -> None:
        """Return to the first map, for a Connection that outlives the attempt."""
        self._switch(self._home)

    def _switch(self, key: _Key) -> None:
        if key != self._current and self._connection is not None:
            self._left[self._current] = self._connection.get_execution_options().get(_OPTION)
            self._connection.execution_options(schema_translate_map=self._left.get(key, dict(key) or None))
            self._current = key


def _key_of(bind: Engine | Connection) -> _Key:
    return frozenset((bind.get_execution_options().get(_OPTION) or {}).items())
