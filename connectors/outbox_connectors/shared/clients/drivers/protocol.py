"""What every driver's adapter offers, and how work is written once for blocking and asynchronous ones."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from typing import Any, Protocol, TypeAlias, TypeVar

from outbox_connectors.errors import UsageError

T = TypeVar("T")
Values: TypeAlias = Mapping[str, object]
Rows: TypeAlias = list[tuple[Any, ...]]
# Work without I/O: it yields a statement with its values, and is sent the rows or thrown the error.
Steps: TypeAlias = Generator[tuple[str | bytes, Values], Rows, T]


class Joined(Protocol):
    """What is known about the application's transaction without asking the server."""

    @property
    def autocommit(self) -> bool:
        """Whether the next statement would be committed on its own."""

    @property
    def server_encoding(self) -> str:
        """The database's encoding, such as "UTF8"."""


class UserTransaction(Joined, Protocol):
    """The application's transaction. It is neither begun nor ended here."""

    def execute(self, statement: str | bytes, values: Values) -> Rows:
        """Execute a statement and return its rows, if any. Errors are those of the driver or ORM.

        See the module `parameters` for placeholders and values. Of results, text, numbers and bytea (as
        bytes) are the same on every driver.
        """


class AsyncUserTransaction(Joined, Protocol):
    """The application's transaction on an asynchronous driver."""

    async def execute(self, statement: str | bytes, values: Values) -> Rows:
        """See `UserTransaction.execute`."""


def run(transaction: UserTransaction, steps: Steps[T]) -> T:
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


async def run_async(transaction: AsyncUserTransaction, steps: Steps[T]) -> T:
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
    """Return PostgreSQL's code of any driver's error, also from inside an ORM's; None for other errors."""
    for one in (error, getattr(error, "orig", None), error.__cause__):
        if isinstance(code := getattr(one, "sqlstate", None) or getattr(one, "pgcode", None), str):
            return code
    return None


def closed(what: str = "connection") -> UsageError:
    """Return the error for a connection that the application has closed."""
    return UsageError(f"the {what} is closed", remedy="call it inside the block that changes your data")


def not_postgresql(database: str) -> UsageError:
    """Return the error for an ORM that is connected to another kind of database."""
    return UsageError(f"the database is {database}, not PostgreSQL", remedy="use PostgreSQL, in tests too")
