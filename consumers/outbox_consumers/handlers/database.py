"""The consumer's database session: connection setup, startup checks, time-outs and verified commits."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, TypeAlias

import psycopg
from psycopg import conninfo, pq
from psycopg.rows import dict_row

from outbox_connectors.connector.versions import refuse_old_postgres
from outbox_connectors.shared.postgres.postgres_connection import (
    kept_alive,
    probe_for_shared_sessions,
    unreachable,
)
from outbox_connectors.shared.text.masking import Secret, without_passwords
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import sql
from outbox_consumers.errors import (
    CommitNotConfirmed,
    InboxDenied,
    InboxUnusable,
    ReadOnlyDatabase,
    UndeclaredPooler,
    Unreachable,
    UsageError,
)
from outbox_consumers.handlers.retry import is_database_error, is_transient
from outbox_consumers.inbox import row_security
from outbox_consumers.inbox.claims import OwnStatements, cursor_of, inbox_missing

log = logging.getLogger("outbox_consumers")

Status: Final = pq.TransactionStatus
CONNECT_SECONDS: Final = 5

Dsn: TypeAlias = str | Secret | Callable[[], str] | None


class ComputedDsn(Secret):
    """A connection string that is obtained from a function each time `value` is read."""

    _function: Callable[[], str]

    def __init__(self, function: Callable[[], str]) -> None:
        object.__setattr__(self, "_function", function)

    def __getattr__(self, name: str) -> str:
        if name != "value":
            raise AttributeError(name)
        return self._function()


def secret_of(dsn: Dsn) -> Secret:
    """Wrap the argument `dsn`, without calling it. None becomes the empty connection string.

    Raises UsageError unless `dsn` is None, a string, a Secret or a synchronous function.
    """
    if isinstance(dsn, Secret):
        return dsn
    if isinstance(dsn, str | None):  # None is what os.environ.get() gives
        return Secret(dsn or "")
    if not callable(dsn):
        raise UsageError(f"dsn= was given a {type(dsn).__name__}", remedy="pass a string, or a function")
    if inspect.iscoroutinefunction(dsn):
        raise UsageError("the dsn function is asynchronous", remedy="define it with `def`, not `async def`")
    return ComputedDsn(partial(_call_for_dsn, dsn))


def _call_for_dsn(function: Callable[[], object]) -> str:
    """Call the application's function for a connection string.

    An error is treated as a connection failure, so a running consumer waits and calls the function again.
    """
    try:
        dsn = function()
    except Exception as error:
        reason = without_passwords(f"{type(error).__name__}: {error}")
        raise psycopg.OperationalError(f"the dsn function raised {reason}") from None
    if not isinstance(dsn, str):
        raise psycopg.OperationalError(f"the dsn function returned a {type(dsn).__name__}, not a string")
    return dsn


@dataclass(frozen=True, slots=True)
class Database:
    """Connection settings for the database that a consumer writes to. Time-outs are in seconds.

    If `pooler` is true, the connection goes through a transaction pooler and must not leave session state
    behind. Time-outs are then set in each transaction, and statements are not prepared.
    """

    dsn: Secret
    consumer: str
    table: str
    lock_timeout: float = 10.0
    idle_timeout: float = 60.0
    pooler: bool = False
    label: str = ""  # the application_name of a job worker's handlers, also on an ORM's connections
    schemas: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)  # by table name

    def connection_settings(self, purpose: str) -> dict[str, Any]:
        """Return the parameters of a new connection. Its application_name starts with `purpose`."""
        settings = conninfo_of(self.dsn)
        settings.setdefault("connect_timeout", str(CONNECT_SECONDS))
        settings["application_name"] = f"{purpose} {self.consumer}"[:63]
        return settings

    def connect_briefly(self, purpose: str = "outbox watchdog") -> psycopg.Connection[Any]:
        """Open a connection in autocommit mode for a background thread, without the checks of `connect`."""
        settings = self.connection_settings(purpose)
        return psycopg.connect("", autocommit=True, prepare_threshold=None, **settings)

    def begin(self, cursor: psycopg.Cursor[Any], check: str = "") -> None:
        """Begin a READ COMMITTED transaction, and execute the statement `check` in the same round trip.

        Behind a pooler, also set its time-outs and synchronous commit. Without a pooler, these settings are
        applied to the session instead.
        """
        cursor.execute(f"BEGIN ISOLATION LEVEL READ COMMITTED;{check}".removesuffix(";"), prepare=False)
        if self.pooler:
            cursor.execute(sql.get("set_transaction"), self.timeouts)

    @property
    def timeouts(self) -> dict[str, str]:
        return {
            "lock_timeout": f"{round(self.lock_timeout * 1000)}ms",
            "idle_timeout": f"{round(self.idle_timeout * 1000)}ms",
        }


class BookkeepingConnection:
    """A database connection that is replaced when it breaks. Used by one thread."""

    def __init__(
        self, database: Database, on_connect: Callable[[psycopg.Connection[Any]], None] | None = None
    ) -> None:
        self.database = database
        self._on_connect = on_connect
        self._conn: psycopg.Connection[Any] | None = None

    def open(self) -> None:
        """Connect, and check that the database is writable and has a usable inbox.

        Raises Unreachable, ReadOnlyDatabase or InboxUnusable.
        """
        try:
            self.connection()
        except psycopg.OperationalError as error:
            raise _unreachable(error) from error

    def connection(self) -> psycopg.Connection[Any]:
        """Return the open connection; connect if there is none or it is broken.

        Raises psycopg.OperationalError while the server cannot be reached. Each new connection is checked by
        `connect`, which can raise the errors listed for `open`. The connection is then passed to
        `on_connect`.
        """
        if self._conn is None or self._conn.closed:
            self._conn = self._connect()
            if self._on_connect is not None:
                self._on_connect(self._conn)
        return self._conn

    def check_again(self) -> None:
        """Treat the open connection as a new one, because the database behind it has changed."""
        conn = self.connection()
        _set_up_session(conn, self.database)
        if self._on_connect is not None:
            self._on_connect(conn)

    @contextmanager
    def transaction(self, check: str = "") -> Iterator[OwnStatements]:
        """Commit the statements of the block, or roll back if it raises. The statement `check` runs first."""
        statements = OwnStatements(self.connection())
        try:
            if statements.cursor.connection.autocommit:  # on a job worker's, psycopg sends the BEGIN
                self.database.begin(statements.cursor, check)
            yield statements
            self.commit()
        finally:
            self.rollback()

    @property
    def current(self) -> psycopg.Connection[Any] | None:
        """The most recent connection, if any. May be read from another thread."""
        return self._conn

    def usable(self) -> bool:
        return self._conn is not None and not self._conn.closed

    def status(self) -> pq.TransactionStatus:
        return Status.UNKNOWN if self._conn is None else Status(self._conn.pgconn.transaction_status)

    def commit(self) -> None:
        """Commit the transaction. Raises CommitNotConfirmed unless the server confirms the commit."""
        status = self.status()
        if status == Status.IDLE:
            raise CommitNotConfirmed("cannot commit: no transaction is open")
        if status not in (Status.INTRANS, Status.INERROR) or self._conn is None:
            raise psycopg.OperationalError(f"cannot commit: the transaction status is {status.name}")
        require_commit(cursor_of(self._conn).execute("COMMIT", prepare=False).statusmessage)

    def rollback(self) -> None:
        """Roll back the open transaction, or close the connection if the rollback fails. Never raises.

        A failed transaction is ended with psycopg's `rollback` method, which also discards prepared
        statements, in case a stale statement caused the failure.
        """
        status = self.status()
        if status == Status.IDLE or self._conn is None:
            return

        try:
            if status == Status.INERROR:
                self._conn.rollback()
            elif status == Status.INTRANS:
                cursor_of(self._conn).execute("ROLLBACK")  # nothing failed, so prepared statements are kept
            else:
                raise psycopg.OperationalError(f"cannot roll back: the transaction status is {status.name}")
        except psycopg.Error as error:
            log.warning("closing the database connection: %s", error)
            self._conn.close()

    def close(self) -> None:
        """Close the connection, which rolls back any open transaction."""
        if self._conn is not None:
            self._conn.close()
            self._conn = None

    def _connect(self) -> psycopg.Connection[Any]:
        return connect(self.database, "outbox consumer")


def require_commit(tag: str | None) -> None:
    """Raise CommitNotConfirmed unless the command tag `tag` shows that COMMIT succeeded.

    PostgreSQL turns the COMMIT of a failed transaction into a ROLLBACK, and psycopg does not report that.
    """
    if tag != "COMMIT":
        raise CommitNotConfirmed(f"PostgreSQL answered COMMIT with {tag}")


def locate_tables(database: Database) -> Database:
    """Return a copy of `database` with `schemas` filled in and a schema-qualified table name.

    The consumer needs the schemas because a handler may change search_path, for example to a tenant's schema.
    They are read on a new connection. Raises the same errors as `BookkeepingConnection.open`.
    """
    with outage_as_unreachable(), closing(BookkeepingConnection(database)) as bookkeeping:
        bookkeeping.open()
        rows = cursor_of(bookkeeping.connection()).execute(sql.get("find_table_schemas")).fetchall()

    schemas = dict(rows)
    table = database.table
    if table in schemas:
        table = f"{schemas[table]}.{table}"
    return replace(database, table=table, schemas=schemas)


def find_qualified_name(conn: psycopg.Connection[Any], table: str) -> str:
    """Return the schema-qualified name of a table, or the name unchanged if the table is not found."""
    if "." in table:
        return table
    wanted = {"table": sql.table(table).as_string(None)}
    row = cursor_of(conn).execute(sql.get("find_schema"), wanted).fetchone()
    return table if row is None or "." in row[0] else f"{row[0]}.{table}"


@contextmanager
def outage_as_unreachable() -> Iterator[None]:
    """Convert a transient database error, such as a lost connection, to Unreachable.

    Wrap startup code in this, so that the caller can distinguish an outage from a configuration error.
    """
    try:
        yield
    except Exception as error:
        if is_database_error(error) and is_transient(error):
            raise _unreachable(error) from error
        raise


@contextmanager
def explaining_vanished_tables() -> Iterator[None]:
    """If the inbox tables or their keys disappear during the block, raise an error with the likely cause."""
    try:
        yield
    except (InboxUnusable, psycopg.errors.UndefinedTable, psycopg.errors.InvalidColumnReference) as error:
        if isinstance(error, InboxDenied):
            raise
        problem = error.problem if isinstance(error, InboxUnusable) else error.diag.message_primary
        raise InboxUnusable(
            f"the inbox has vanished or changed while it was in use: {problem}",
            remedy="if a backup is being restored, start again when the restore is complete. If the tables "
            f"are still missing then, run {outboxctl('inbox init')}",
        ) from error


def _unreachable(error: Exception) -> Unreachable:
    return unreachable(
        str(error),
        "PostgreSQL",
        dsn="the dsn",
        database="the dsn",
        otherwise="check the dsn (or PGHOST, PGPORT, ...)",
    )


def connect(database: Database, purpose: str) -> psycopg.Connection[Any]:
    """Open a connection in autocommit mode, check the server and the inbox, and set up the session.

    The check for an undeclared pooler may open a second connection for a moment.
    """
    settings = database.connection_settings(purpose)
    conn = psycopg.connect("", autocommit=True, **settings)
    if database.pooler:
        conn.prepare_threshold = None

    try:
        refuse_old_postgres(conn.info.server_version, f"Consumer({database.consumer!r})")
        if not database.pooler:
            _refuse_pooler(conn, settings)
        _set_up_session(conn, database)
    except BaseException:
        conn.close()
        raise
    return conn


def _refuse_pooler(conn: psycopg.Connection[Any], settings: dict[str, Any]) -> None:
    """Raise UndeclaredPooler if `conn` goes through a transaction pooler. Does not change session state.

    Raises psycopg.Error if the connection fails.
    """
    if probe_for_shared_sessions(conn, lambda: psycopg.connect("", autocommit=True, **settings)):
        raise UndeclaredPooler(
            "the dsn points to a transaction pooler, which shares server sessions between clients",
            remedy="use Consumer(..., pooler=True), or a dsn that points directly to the server; "
            "DurableInbox always needs a direct connection",
        )


def conninfo_of(dsn: Secret) -> dict[str, Any]:
    """Parse a libpq connection string, and add the keepalive settings that detect a dead host.

    The client encoding is always UTF8: with SQL_ASCII, psycopg would return text as bytes.

    Raises UsageError if the string is invalid. The message omits the string because it may contain a
    password.
    """
    try:
        return kept_alive(conninfo.conninfo_to_dict(dsn.value)) | {"client_encoding": "UTF8"}
    except psycopg.ProgrammingError:
        raise UsageError(
            "the dsn is not a valid libpq connection string",
            remedy="use the form host=... dbname=... user=... or postgresql://user@host:port/database",
        ) from None


def _set_up_session(conn: psycopg.Connection[Any], database: Database) -> None:
    """Check that the server is writable and the inbox usable, then apply the session's settings.

    Behind a pooler nothing is set here, because each transaction applies its own settings. If the inbox has
    row security, the check makes a claim and rolls it back.
    """
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    tables = {kind: name.as_string(None) for kind, name in sql.tables(database.table).items()}
    names = {"inbox": tables["inbox"], "tables": [*tables.values()], "journal": tables["journal"]}
    server = cursor.execute(sql.get("check_server"), names).fetchone()
    assert server is not None

    if server["standby"] or server["read_only"]:
        raise ReadOnlyDatabase(
            "the database is a standby" if server["standby"] else "the session is read only",
            where=f"Consumer({database.consumer!r})",
            remedy="add target_session_attrs=read-write to the dsn, or point it at the primary",
        )

    _check_inbox(server, database.table)
    if server["row_security"]:
        row_security.check_consumer(conn, database.table, database.consumer)

    if server["synchronous_commit"] in ("off", "local"):
        log.warning(
            "synchronous_commit is %s; setting it to on for this session", server["synchronous_commit"]
        )
        server["synchronous_commit"] = "on"
    if not database.pooler:
        commit = {"synchronous_commit": server["synchronous_commit"]}
        cursor.execute(sql.get("set_session"), database.timeouts | commit)


def _check_inbox(server: dict[str, Any], table: str) -> None:
    if server["missing"]:
        raise inbox_missing(_unquoted(server["missing"]))

    if server["key"] != ["event_id", "consumer"]:
        key = ", ".join(server["key"]) or "none"
        raise InboxUnusable(
            f"table {table} has the primary key ({key}), but an inbox needs (event_id, consumer)",
            remedy="if a backup is being restored, start again when the restore is complete. Otherwise, use "
            f"a different table, or recreate this one with {outboxctl('inbox init')}",
        )

    if server["refused"]:
        raise InboxDenied(
            f"missing rights on {_unquoted(server['refused'])}: SELECT, INSERT, UPDATE and DELETE are needed"
            " (the journal table needs only SELECT and INSERT)",
            remedy=f"run {outboxctl('inbox init --grant <this role>')}",
        )


def _unquoted(names: list[str]) -> str:
    return ", ".join(name.replace('"', "") for name in names)
