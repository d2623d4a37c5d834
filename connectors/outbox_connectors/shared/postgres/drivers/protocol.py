"""The interface of the driver adapters, and helpers for writing driver-independent database code.

Statements use `%(name)s` or `%(name)b` placeholders, and must cast arrays and values of ambiguous type. JSON
is sent as text and cast by the server, which bypasses the application's JSON codecs. With `%(name)t`, the
server converts the value to the type of its column.

Values are None, str, numbers, bytes, datetime, UUID, lists of these, and PackedIds.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Awaitable, Generator, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, Protocol, TypeAlias, TypeVar
from uuid import UUID

from psycopg import sql

from outbox_connectors.errors import UsageError

T = TypeVar("T")
Values: TypeAlias = Mapping[str, object]
Rows: TypeAlias = list[tuple[Any, ...]]
# A generator without I/O. It yields (statement, values), and receives the rows or the error in return.
Steps: TypeAlias = Generator[tuple[str | bytes, Values], Rows, T]


# Type checkers recognise connections by these methods. A union of the drivers' classes would accept anything
# as soon as one of the drivers is not installed.
class ConnectionOrSession(Protocol):
    """A connection of psycopg 3, psycopg2 or Django, or a SQLAlchemy Session or Connection."""

    def commit(self) -> None: ...


class _CommitsAsynchronously(Protocol):
    def commit(self) -> Awaitable[None]: ...


class _AsyncpgConnection(Protocol):
    def is_in_transaction(self) -> bool: ...


# psycopg's AsyncConnection, a connection of asyncpg, or SQLAlchemy's AsyncSession or AsyncConnection.
AsyncConnectionOrSession: TypeAlias = _CommitsAsynchronously | _AsyncpgConnection


class Joined(Protocol):
    """Transaction properties that are available without a query. Reading them may make Django connect."""

    @property
    def autocommit(self) -> bool:
        """Whether the next statement would be committed on its own."""

    @property
    def server_encoding(self) -> str:
        """The database's encoding, such as "UTF8"."""


class UserTransaction(Joined, Protocol):
    """The application's transaction.

    We never commit or roll it back. Outside autocommit mode, our first statement may start it.
    """

    def execute(self, statement: str | bytes, values: Values) -> Rows:
        """Execute a statement and return its rows, if any. Errors are those of the driver or ORM.

        Text, numbers and bytea (as bytes) are returned in the same form on every driver.
        """


class AsyncUserTransaction(Joined, Protocol):
    """The application's transaction on an asynchronous driver."""

    async def execute(self, statement: str | bytes, values: Values) -> Rows:
        """See `UserTransaction.execute`."""


class _Executing(Protocol):
    def execute(self, statement: str | bytes, values: Values) -> Any: ...


def run(transaction: _Executing, steps: Steps[T]) -> T:
    """Execute each statement of `steps`, and return their result."""
    try:
        step = next(steps)
        while True:
            try:
                rows = transaction.execute(*step)
            except BaseException as error:
                step = steps.throw(error)
            else:
                step = steps.send(rows)
    except StopIteration as end:
        result: T = end.value
        return result


async def run_async(transaction: _Executing, steps: Steps[T]) -> T:
    """Execute each statement of `steps` on an asynchronous driver, and return their result."""
    try:
        step = next(steps)
        while True:
            try:
                rows = await transaction.execute(*step)
            except BaseException as error:
                step = steps.throw(error)
            else:
                step = steps.send(rows)
    except StopIteration as end:
        result: T = end.value
        return result


def sqlstate_of(error: BaseException) -> str | None:
    """Return the SQLSTATE of a driver's error, even if an ORM has wrapped it, or None for other errors."""
    for candidate in (error, getattr(error, "orig", None), error.__cause__):
        if isinstance(
            code := getattr(candidate, "sqlstate", None) or getattr(candidate, "pgcode", None), str
        ):
            return code
    return None


def closed() -> UsageError:
    """Return the error for a connection that the application has closed."""
    return UsageError("the connection is closed", remedy="call it inside the block that changes your data")


def not_postgresql(database: str) -> UsageError:
    """Return the error for an ORM that is connected to another kind of database."""
    remedy = "use PostgreSQL"
    if database == "sqlite":
        remedy += "; to test outbox.add without it, start an outbox_pipeline.testing.MemoryOutbox"
    return UsageError(f"the database is {database}, not PostgreSQL", remedy=remedy)


_UUID_OID: Final = 2950
_SIXTEEN: Final = struct.pack("!i", 16)
_PLACEHOLDER: Final = re.compile(r"%%|%\((\w+)\)([sbt])")


class PackedIds(bytes):
    """Event ids encoded as a `uuid[]` in PostgreSQL's binary format.

    In measurements, building this value was ten times faster than building a list of UUID objects.
    """

    @classmethod
    def of(cls, ids: Sequence[bytes]) -> PackedIds:
        """Pack ids of 16 bytes each."""
        head = struct.pack("!iiiii", 1, 0, _UUID_OID, len(ids), 1)
        return cls(head + _SIXTEEN + _SIXTEEN.join(ids)) if ids else cls(struct.pack("!iii", 0, 0, _UUID_OID))

    def texts(self) -> list[str]:
        """Return each id as 32 hexadecimal digits, which PostgreSQL and every driver accept as a uuid."""
        return [self[at : at + 16].hex() for at in range(24, len(self), 20)]


def pyformat(statement: str | bytes, values: Values) -> tuple[str, dict[str, Any]]:
    """Convert all placeholders to `%(name)s`, and return the statement and its values."""
    return _pyformat(statement), {name: _plain(value) for name, value in values.items()}


def numbered(statement: str | bytes, values: Values) -> tuple[str, tuple[Any, ...]]:
    """Convert the placeholders to `$1`, `$2` and so on, and return the statement and its values.

    asyncpg cannot send a value without knowing its type, so `%(name)t` values become quoted literals. Arrays
    are sent as text. Otherwise, asyncpg would look up their types once per connection, with a named prepared
    statement that would be left behind in a PgBouncer session.
    """
    plain = {name: _plain(value) for name, value in values.items()}
    arrays = tuple([name for name, value in plain.items() if isinstance(value, list)])
    text, names = _numbered(statement, arrays)
    if "%" in text:
        text = _PLACEHOLDER.sub(lambda at: sql.quote(values[at[1]]) if at[1] else "%", text)
    return text, tuple([_array_text(plain[name]) if name in arrays else plain[name] for name in names])


def _array_text(elements: Any) -> str:
    """Format an array literal (PostgreSQL docs, "Array Input and Output Syntax")."""
    texts = (f"\\x{element.hex()}" if isinstance(element, bytes) else element for element in elements)
    quoted = (
        "NULL" if element is None else '"' + str(element).replace("\\", "\\\\").replace('"', '\\"') + '"'
        for element in texts
    )
    return "{" + ",".join(quoted) + "}"


def plain_rows(rows: Iterable[Iterable[Any]]) -> Rows:
    """Return rows as tuples, with bytes where psycopg2 gives a memoryview."""
    return [tuple([bytes(value) if type(value) is memoryview else value for value in row]) for row in rows]


def _plain(value: object) -> object:
    if isinstance(value, PackedIds):
        return value.texts()
    if isinstance(value, list):
        return [str(item) if isinstance(item, UUID) else item for item in value]
    return str(value) if isinstance(value, UUID) else value  # psycopg2 needs register_uuid() for UUIDs


def _text(statement: str | bytes) -> str:
    return statement if isinstance(statement, str) else statement.decode()


@lru_cache(maxsize=256)
def _pyformat(statement: str | bytes) -> str:
    return _PLACEHOLDER.sub(lambda at: f"%({at[1]})s" if at[1] else at[0], _text(statement))


@lru_cache(maxsize=256)
def _numbered(statement: str | bytes, arrays: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
    """Return the statement with `$1` placeholders, and the names of their values in order.

    The parameters named in `arrays` are cast to text. `%(name)t` and `%%` are left for the caller.
    """
    numbers: dict[str, int] = {}

    def number(at: re.Match[str]) -> str:
        if at[2] not in ("s", "b"):
            return at[0]
        place = f"${numbers.setdefault(at[1], len(numbers) + 1)}"
        return f"CAST({place} AS text)" if at[1] in arrays else place

    return _PLACEHOLDER.sub(number, _text(statement)), tuple(numbers)
