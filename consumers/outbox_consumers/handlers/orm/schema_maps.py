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


def can_share_transaction(one: Engine, other: Engine) -> bool:
    """Return whether two engines differ only in their schemas, so that one Connection can serve both.

    Any other option could set an isolation level, or tell a listener of the application to choose a shard.
    A listener that prepares a connection could set a tenant's search_path or role, and would run only once.
    """

    def behaviour(engine: Engine) -> tuple[object, ...]:
        given = engine.get_execution_options()
        options = {name: value for name, value in given.items() if name not in _HARMLESS_OPTIONS}
        return engine.pool, options, *engine.dispatch.before_execute, *engine.dispatch.before_cursor_execute

    return behaviour(one) == behaviour(other) and not any(map(_prepares_connections, (one, other)))


def _prepares_connections(engine: Engine) -> bool:
    # SQLAlchemy itself applies options such as an isolation level in a listener.
    listeners = (*engine.dispatch.engine_connect, *engine.dispatch.begin)
    return any(getattr(listener, "__module__", "") != "sqlalchemy.engine.default" for listener in listeners)


class SchemaMaps:
    """Switches the map of a Connection.

    `home` is the bind of the application's sessions, and `source` is the engine of the Connection. They
    differ only in a test. Statements for either use the map that the Connection has at first.
    """

    def __init__(self, home: Engine | Connection, source: Engine) -> None:
        self._home = self._current = _key_of(home)
        self._source = source
        self._connection: Connection | None = None
        self._first_map: Any = None
        self._left: dict[_Key, Any] = {}  # the Connection's maps, which a handler may have replaced
        self._used: set[_Key] = set()  # in the session's present transaction
        # The maps with which the Connection is held: by the handler, then in each running statement or flush.
        self._held: list[set[_Key]] = [set()]

    def choose(self, connection: Connection, bind: Engine | Connection, *, to_keep: bool) -> None:
        """Switch to the map of `bind`.

        `to_keep` is false if the session uses the Connection at once, and has finished its previous use.
        """
        key = self._home if bind is self._source else _key_of(bind)
        if len(self._held) > 1 and not to_keep:
            self._held[-1].clear()
        self._held[-1].add(key)
        self._used.add(key)

        if self._connection is None:
            self._connection, self._first_map = connection, connection.get_execution_options().get(_OPTION)
        self._switch(key)

    @property
    def has_used_several(self) -> bool:
        """Whether the session's present transaction has used more than one map."""
        return len(self._used) > 1

    def is_ambiguous(self, context: Any) -> bool:
        """Return whether a statement needs a map, but the Connection is held with several."""
        if len(self._held[-1]) < 2 or context is None:
            return False
        statement = context.invoked_statement
        return bool(context.isddl or (statement is not None and (statement.is_dml or statement.is_select)))

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Wrap a statement or a flush of the session, and restore the present map afterwards."""
        before = self._current
        self._held.append(set())
        try:
            yield
        finally:
            self._held.pop()
            self._switch(before)

    def reset(self) -> None:
        """Return to the first map when the session's transaction ends, as a new Connection would have it."""
        connection = self._connection
        if connection is not None and connection.get_execution_options().get(_OPTION) is not self._first_map:
            connection.execution_options(schema_translate_map=self._first_map)

        self._current = self._home
        self._left.clear()
        self._used.clear()
        self._held[0].clear()

    def _switch(self, key: _Key) -> None:
        if key != self._current and self._connection is not None:
            self._left[self._current] = self._connection.get_execution_options().get(_OPTION)
            self._connection.execution_options(schema_translate_map=self._left.get(key, dict(key) or None))
            self._current = key


def _key_of(bind: Engine | Connection) -> _Key:
    return frozenset((bind.get_execution_options().get(_OPTION) or {}).items())
