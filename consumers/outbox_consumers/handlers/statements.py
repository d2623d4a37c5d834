"""The SQL that runs before and after a handler, and the classification of the handler's own statements."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from typing import Final, TypeAlias

from psycopg.sql import quote

from outbox_connectors.shared.postgres.drivers import sqlstate_of
from outbox_connectors.shared.postgres.drivers.protocol import Values
from outbox_consumers import sql
from outbox_consumers.handlers.database import Database

# PostgreSQL runs the query of a holdable cursor at COMMIT, and this query fails. So nobody can commit before
# the cursor is closed, and it can be closed only in the transaction that declared it.
_NO_SETTING: Final = "a handler must not commit"
OPEN_GUARD: Final = f"DECLARE outbox_guard CURSOR WITH HOLD FOR SELECT current_setting('{_NO_SETTING}')"
CLOSE_GUARD: Final = "CLOSE outbox_guard"
_RUN_DEFERRED: Final = "SET CONSTRAINTS ALL IMMEDIATE"

_LONGEST_CACHED: Final = 4096  # characters
_NOT_CODE: Final = re.compile(
    r"""--[^\n]*|/\*.*?\*/|\be'(?:[^'\\]|\\.|'')*'|'[^']*'|"[^"]*"|(\$\w*\$).*?\1""", re.DOTALL
)
# END is looked for only at the start, because it also closes the body of a function (BEGIN ATOMIC).
_ENDING: Final = re.compile(
    r"^\s*end\b|(?:^|;)\s*(?:commit|abort|prepare\s+transaction|set\b[^;]*(?:read\s+|transaction_read_)only"
    r"|rollback(?!(?:\s+work|\s+transaction)?\s+to\b))\b"
)
_SETTING: Final = re.compile(r"\s*(?:set|lock)\b[^;]*;?\s*")
_WRITING: Final = re.compile(
    r"(?:^|[;()])\s*(?:insert|update|delete|merge|truncate|call|do|create|alter|drop)\s", re.IGNORECASE
)


@dataclass(frozen=True, slots=True)
class TransactionSettings:
    """The statements that run before and after a handler.

    A handler may switch to a tenant's role, which has no rights on the inbox, so `closing` restores the role.
    It runs the deferred triggers first, because a normal commit would run them under the tenant's role.
    """

    opening: tuple[str, ...] = ()
    closing: tuple[str, ...] = (_RUN_DEFERRED, "RESET ROLE")
    idle_timeout: float = 0.0  # seconds after which the server ends an idle transaction; 0: never
    may_use_plpgsql: bool = False  # every role may, unless an administrator has revoked it


@dataclass(frozen=True, slots=True)
class BoundStatement:
    """A statement with the placeholders $1, $2 and so on, and their values in PostgreSQL's binary format."""

    text: str
    parameters: tuple[bytes, ...] = ()

    @classmethod
    def of(cls, statement: bytes, values: Values) -> BoundStatement:
        """Convert a statement with `%(name)s` placeholders. The values must be text or PackedIds."""
        numbers = {name: f"${number}" for number, name in enumerate(values, start=1)}
        parameters = (value if isinstance(value, bytes) else str(value).encode() for value in values.values())
        return cls(statement.decode() % numbers, tuple(parameters))


Script: TypeAlias = Sequence[str | BoundStatement]  # statements that are sent in one round trip

_RESTORED: Final = ("role", "search_path")  # in a test, where SET LOCAL would outlast its event
IN_A_TEST: Final = TransactionSettings(
    tuple(f"SELECT set_config('outbox.{name}', current_setting('{name}'), true)" for name in _RESTORED),
    (  # a test never commits: fail as a commit would, and leave the constraints deferred
        f"SAVEPOINT outbox_check; {_RUN_DEFERRED}; ROLLBACK TO outbox_check",
        *(f"SELECT set_config('{name}', current_setting('outbox.{name}'), true)" for name in _RESTORED),
    ),
)


def closing_in_role(role: str) -> tuple[str, ...]:
    """Return the closing statements for an ORM's session, which may have set its usual role with SET ROLE."""
    return _RUN_DEFERRED, f"SET LOCAL role = {quote(role)}"


def local_settings(database: Database) -> tuple[str, ...]:
    """Return statements that apply the consumer's settings to one transaction of a shared session."""
    settings = sql.get("set_transaction") % {name: quote(value) for name, value in database.timeouts.items()}
    if database.label:
        return settings, f"SET LOCAL application_name = {quote(database.label)}"
    return (settings,)


@lru_cache(maxsize=16)
def as_one_statement(statements: tuple[str, ...]) -> str:
    """Return a DO block that executes statements without parameters. It needs USAGE on PL/pgSQL.

    Local settings and a cursor belong to the transaction, so they outlast the block.
    """
    body = " ".join(f"EXECUTE {quote(statement)};" for statement in statements)
    return f"DO {quote(f'BEGIN {body} END')}"


def is_guard_error(error: BaseException) -> bool:
    """Return whether the error means that the guard cursor prevented a commit or no longer exists."""
    state = sqlstate_of(error)
    if state == "42704":  # undefined_object
        return _NO_SETTING in str(error)
    return state == "34000" and "outbox_guard" in str(error)  # invalid_cursor_name


class StatementKind(Enum):
    """The effect of a statement on its transaction."""

    PLAIN = auto()
    SETTING = auto()  # takes no snapshot, so that an isolation level can still be chosen after it
    REFUSED = auto()  # ends the transaction, or makes it read only


def kind_of(text: str) -> StatementKind:
    """Classify a statement, or several that are separated by semicolons."""
    return _cached_kind(text) if len(text) <= _LONGEST_CACHED else _kind(text)


def writes(text: str) -> bool:
    """Return whether a statement changes data. Writes made inside a function are not detected."""
    return _WRITING.match(text) is not None or _WRITING.search(_NOT_CODE.sub(" ", text)) is not None


def _kind(text: str) -> StatementKind:
    code = _NOT_CODE.sub(" ", text.lower())
    if _ENDING.search(code):
        return StatementKind.REFUSED
    return StatementKind.SETTING if _SETTING.fullmatch(code) else StatementKind.PLAIN


_cached_kind: Final = lru_cache(maxsize=1024)(_kind)
