"""Insert the new objects of consecutive handlers with one flush, where nobody can tell.

A flush costs SQLAlchemy more than half of a whole transaction. It may wait if a handler has only added
objects, and none of the application's code would run in it: such code could depend on what the handler had
set, such as the current tenant.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Mapper, Session, object_mapper

_INDEPENDENT_PACKAGES: Final = ("sqlalchemy", "builtins", "uuid", "datetime")
_METHODS: Final = ("add", "flush", "commit", "connection", "get_bind")  # that a subclass must not override


class PendingRows:
    """Objects of one mapped class, in the order in which handlers added them."""

    def __init__(self) -> None:
        self._objects: list[object] = []

    def __bool__(self) -> bool:
        return bool(self._objects)

    def take_from(self, session: Session, engine: Engine) -> bool:
        objects = list(session.new)
        if not objects or session.identity_map or not _has_no_hooks(session, engine):
            return False
        mapper = object_mapper(objects[0])
        alike = all(type(one) is mapper.class_ for one in objects + self._objects[:1])
        if not alike or mapper.dispatch.before_insert or mapper.dispatch.after_insert:
            return False
        if not _is_independent(mapper) or Session.get_bind(session, mapper) is not engine:
            return False
        session.expunge_all()
        self._objects += objects
        return True

    def flush(self, connection: Connection) -> None:
        """Insert the objects, and forget them even if that fails."""
        objects, self._objects = self._objects, []
        with Session(connection, join_transaction_mode="control_fully", expire_on_commit=False) as session:
            vars(session)["outbox_committed"] = False  # not the handler's own
            session.add_all(objects)
            session.commit()


def _has_no_hooks(session: Any, engine: Engine) -> bool:
    listeners = (one for kind in session.dispatch._event_descriptors if kind for one in kind)
    return not (
        engine._has_events
        or getattr(session, "execution_options", None)
        or session.info
        or any(_package_of(one) not in ("outbox_connectors", "outbox_consumers") for one in listeners)
        or any(getattr(type(session), name) is not getattr(Session, name) for name in _METHODS)
    )


@lru_cache(maxsize=1024)
def _is_independent(mapper: Mapper[Any]) -> bool:
    parts: list[Any] = [mapper.version_id_generator] if mapper.version_id_col is not None else []
    for column in (one for table in mapper.tables for one in table.columns):
        parts += [type(column.type), type(getattr(column.type, "item_type", column.type))]
        if column.default is not None and column.default.is_callable:
            function: Any = getattr(column.default, "arg", None)
            parts.append(getattr(function, "__wrapped__", function))
    return all(_package_of(part) in _INDEPENDENT_PACKAGES for part in parts)


def _package_of(part: object) -> str:
    owner = getattr(part, "__self__", None)  # a method written in C, such as datetime.now, has no module
    module = getattr(part, "__module__", None) or (owner.__module__ if isinstance(owner, type) else "")
    return module.partition(".")[0]
