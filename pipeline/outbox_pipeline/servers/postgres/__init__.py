"""Connect to PostgreSQL, and describe failures in one line."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

import psycopg
from psycopg import conninfo as libpq
from psycopg.rows import class_row

from outbox_connectors.connector.versions import refuse_old_postgres
from outbox_connectors.definition import Definition
from outbox_connectors.errors import AccessDenied, DefinitionError, Failed, OutboxError, Refused, Unreachable
from outbox_connectors.shared import secret_reference
from outbox_connectors.shared.postgres.postgres_connection import (
    kept_alive,
    probe_for_shared_sessions,
    unreachable,
)
from outbox_connectors.shared.postgres.table_locks import TableBusy
from outbox_connectors.shared.text.masking import Secret
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection, time_limits
from outbox_pipeline.servers.postgres import locks, logins, trust
from outbox_pipeline.servers.postgres.guarded_connection import GuardedConnection

# SQLSTATEs of a session terminated by a shutdown, administrator or time-out (PostgreSQL docs, appendix A).
_SESSION_ENDED: Final = frozenset({"25P03", "25P04", "57P01", "57P02", "57P03", "57P05"})
Row = TypeVar("Row")


@dataclass(frozen=True)
class SettingNames:
    """The names that error messages use for the connection string and database settings."""

    conninfo: str
    database: str


_DEFINITION: Final = SettingNames("postgres.admin", "postgres.connector.database")
CONSUMER_DSN: Final = SettingNames("the dsn", "the dsn")


def connect(
    conninfo: Secret,
    *,
    application_name: str,
    dbname: str | None = None,
    replication: bool = False,
    pooler: bool = False,
    given_as: SettingNames = _DEFINITION,
) -> Connection:
    """Open a PostgreSQL session in autocommit mode, keeping the server's default `search_path`.

    If `conninfo` is empty, libpq uses the PG* environment variables. `replication` opens a logical
    replication session, which accepts only simple queries. The time-out is time_limits.POSTGRES_CONNECT per
    address, unless `conninfo` or PGCONNECT_TIMEOUT sets one.

    Transactions always use READ COMMITTED, so that a query that follows a lock wait sees what was committed
    during the wait. DateStyle is forced to ISO, the only style that psycopg can parse. Every table is checked
    before a statement uses it; see `GuardedConnection`.

    A connection pooler in transaction mode is rejected, because it would leak our settings, prepared
    statements and locks to other clients. A caller that keeps no state between transactions can allow such a
    pooler with `pooler=True`, which also disables prepared statements.

    Raises Refused if a pooler is rejected, the server is too old, or an untrusted role has overloaded a
    built-in function or operator in the `search_path`. Raises DefinitionError if libpq cannot parse
    `conninfo`, and Unreachable for any other failure. Error messages use the setting name in `given_as`
    instead of `conninfo`, which may contain a password.
    """
    settings = _resolve_settings(conninfo, given_as, os.environ, application_name, dbname)
    if replication:
        return _open(settings | {"replication": "database"}, given_as)
    with _open_and_prepare(settings, given_as, pooler=pooler) as conn:
        trust.refuse_overloads(conn)
    return conn


def identify_system(conninfo: Secret, database: str) -> None:
    """Run a harmless command on a replication connection. Raises OutboxError or psycopg.Error if it fails."""
    settings = _resolve_settings(conninfo, _DEFINITION, os.environ, "outboxctl", database)
    with _open(settings | {"replication": "database"}, _DEFINITION) as conn:
        conn.answer_seconds = time_limits.POSTGRES_FIRST_ANSWER
        conn.execute("IDENTIFY_SYSTEM")


def connect_as_admin(
    definition: Definition, application_name: str, *, only_look: bool = False, waits_for_locks: bool = False
) -> Connection:
    """Open a session with `open_admin_session` in the outbox's database, using the `postgres.admin` setting.

    Raises Refused if the outbox or one of its auxiliary tables would run an untrusted role's code. This early
    check keeps a command from failing halfway. It is skipped if `only_look` is set or there is no definition
    file. Statements that use such a table are still rejected.
    """
    conn = open_admin_session(
        definition.postgres.admin,
        definition.postgres.database,
        application_name,
        policy=trust.TrustPolicy.of(definition),
        answer_seconds=time_limits.FOREIGN_ANSWER if definition.observed else None,
        waits_for_locks=waits_for_locks,
    )
    if not (only_look or definition.observed):
        with _close_on_failure(conn):
            trust.refuse_untrusted(conn, definition.outbox)
    return conn


def open_admin_session(
    conninfo: Secret,
    database: str | None,
    application_name: str = "outboxctl",
    *,
    policy: trust.TrustPolicy = trust.NAMED_BY_CONNECTOR,
    answer_seconds: float | None = time_limits.FOREIGN_ANSWER,
    waits_for_locks: bool = False,
) -> Connection:
    """Open a session like `connect`, and call `administer` on it.

    If `database` is None, libpq's default applies. If a response takes longer than `answer_seconds`, the
    session is closed and psycopg.OperationalError is raised.
    """
    settings = _resolve_settings(conninfo, _DEFINITION, os.environ, application_name, database or None)
    with _open_and_prepare(settings, _DEFINITION) as conn:
        administer(conn, waits_for_locks=waits_for_locks)
    conn.policy = policy
    conn.answer_seconds = answer_seconds
    return conn


def administer(conn: Connection, *, waits_for_locks: bool = False) -> None:
    """Prepare a database session for administrative work.

    Sets `search_path` so that only built-in functions and operators are found. Turns off
    `idle_session_timeout`, because a caller may hold a lock for as long as it reads Kafka.

    A statement fails after waiting time_limits.LOCK_WAIT for a lock. Otherwise it would keep waiting on the
    server even after the command has exited. Commands that make changes disable this timeout with
    `waits_for_locks`, so that a migration's locks do not make them fail.
    """
    lock_timeout = None if waits_for_locks else f"{time_limits.LOCK_WAIT:g}s"
    with _close_on_failure(conn):
        conn.execute(statements.get("set_admin_session"), {"lock_timeout": lock_timeout})


@contextmanager
def _open_and_prepare(
    settings: Mapping[str, str], given_as: SettingNames, *, pooler: bool = False
) -> Iterator[GuardedConnection]:
    """Open a session and set it up as described in `connect`. The session stays open after the block.

    Inside the block, each response must arrive within POSTGRES_FIRST_ANSWER seconds. A psycopg.Error or
    OutboxError, including one from the block, closes the session and is raised as an OutboxError.
    """
    conn = _open(settings, given_as)
    conn.answer_seconds = time_limits.POSTGRES_FIRST_ANSWER
    with _close_on_failure(conn):
        refuse_old_postgres(conn.info.server_version, _place(settings, os.environ))
        if pooler:
            conn.prepare_threshold = None
        else:
            _refuse_pooler(conn, settings, given_as)
            conn.execute(statements.get("set_jit_off"), {"local": False})
            conn.describe_locks = partial(_describe_locks, settings, given_as)

        conn.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        if not (conn.info.parameter_status("DateStyle") or "").startswith("ISO"):
            conn.execute(statements.get("set_iso_dates"))
        yield conn
    conn.answer_seconds = None


def _open(settings: Mapping[str, str], given_as: SettingNames) -> GuardedConnection:
    try:
        return GuardedConnection.connect(libpq.make_conninfo(**settings), autocommit=True)
    except psycopg.OperationalError as error:
        raise unreachable(
            str(error),
            _place(settings, os.environ),
            dsn=given_as.conninfo,
            database=given_as.database,
        ) from error


def _describe_locks(settings: Mapping[str, str], given_as: SettingNames) -> str:
    """Describe the locks, using a new session because the lock timeout may have aborted the transaction."""
    try:
        with _open(settings, given_as) as conn:
            conn.answer_seconds = time_limits.POSTGRES_FIRST_ANSWER
            administer(conn)
            return locks.describe(conn)
    except (psycopg.Error, OutboxError):
        return locks.UNKNOWN_HOLDER


def _refuse_pooler(conn: Connection, settings: Mapping[str, str], given_as: SettingNames) -> None:
    """Raise Refused if a pooler shares the session with other clients. May open a second connection."""
    if probe_for_shared_sessions(conn, lambda: _open(settings, given_as), time_limits.POSTGRES_FIRST_ANSWER):
        raise Refused(
            "a connection pooler gives the server session to other clients between transactions",
            where=_place(settings, os.environ),
            remedy=f"outboxctl needs a session of its own: point {given_as.conninfo} at the server itself",
        )


@contextmanager
def _close_on_failure(conn: Connection) -> Iterator[None]:
    try:
        yield
    except (psycopg.Error, OutboxError) as error:
        conn.close()
        if isinstance(error, psycopg.Error):
            raise failure(error) from error
        raise


def server_major(conn: Connection) -> int:
    """Return the server's major version, without a query."""
    return conn.info.server_version // 10000


def read_rows(conn: Connection, kind: type[Row], statement: str, **values: object) -> list[Row]:
    """Run the named statement for this server's version, and return its rows as instances of `kind`."""
    with conn.cursor(row_factory=class_row(kind)) as cursor:
        return cursor.execute(statements.get(statement, server_major(conn)), values or None).fetchall()


def is_lost(error: psycopg.Error) -> bool:
    """Return whether the error means that the connection was lost, not just that one statement failed."""
    if error.sqlstate is None:
        return isinstance(error, psycopg.OperationalError | psycopg.InterfaceError)
    return error.sqlstate in _SESSION_ENDED or error.sqlstate.startswith("08")


def is_refused(error: psycopg.Error) -> bool:
    """Return whether the error is in SQLSTATE class 42, such as a missing table, column or privilege.

    Retrying such a statement would fail again.
    """
    return (error.sqlstate or "").startswith("42")


def failure(
    error: psycopg.Error,
    where: str = "PostgreSQL",
    *,
    if_denied: str = "set postgres.admin or PGUSER to a role with this privilege",
    remedy: str | None = None,
) -> OutboxError:
    """Turn a failed statement into a one-line error with the server's reason and the right exit code.

    `if_denied` is the advice for a missing privilege. `remedy` replaces the advice for any other error,
    except a lost connection or a lock time-out.
    """
    problem = " ".join((error.diag.message_primary or str(error)).split())
    if is_lost(error):
        return Unreachable(f"the connection broke: {problem}", where=where, remedy="run it again")
    if isinstance(error, psycopg.errors.LockNotAvailable):
        description, *_ = getattr(error, "__notes__", [locks.UNKNOWN_HOLDER])
        return TableBusy(description, where=where, remedy=locks.REMEDY)
    if isinstance(error, psycopg.errors.InsufficientPrivilege):
        return AccessDenied(problem, where=where, remedy=if_denied)

    if remedy is not None:
        return Failed(problem, where=where, remedy=remedy)
    if isinstance(error, psycopg.errors.UndefinedTable | psycopg.errors.UndefinedColumn):
        return Failed(problem, where=where, remedy=f"run {outboxctl('plan')} to see what is missing")
    return Failed(problem, where=where, remedy="run the command with --debug to see a traceback")


def _resolve_settings(
    conninfo: Secret,
    given_as: SettingNames,
    environ: Mapping[str, str],
    application_name: str,
    dbname: str | None,
) -> dict[str, str]:
    """Return libpq's connection parameters, resolving a secret reference in the password.

    Raises Unreachable if the reference cannot be resolved, for example because its file is unreadable. Raises
    DefinitionError for an invalid `conninfo`.
    """
    # libpq truncates a string at its first NUL, and takes the missing parameters from the environment.
    if "\0" in conninfo.value + application_name + (dbname or ""):
        raise DefinitionError("the connection string or database name contains a NUL", remedy="remove it")

    try:
        parsed = libpq.conninfo_to_dict(conninfo.value)
    except psycopg.ProgrammingError:
        raise DefinitionError(
            "libpq cannot parse the connection string",
            where=given_as.conninfo,
            remedy="use the form host=… port=… user=… or postgresql://user@host:port/database",
        ) from None

    settings = {name: str(value) for name, value in parsed.items() if value is not None}
    # Never resolve a connector's password: its author could otherwise have one of our files sent to them.
    if "password" in settings and not logins.is_connectors_own(settings):
        settings["password"] = _resolve_password(settings["password"], environ)

    settings["application_name"] = application_name
    if dbname is not None:
        settings["dbname"] = dbname
    if "PGCONNECT_TIMEOUT" not in environ:
        settings.setdefault("connect_timeout", str(time_limits.POSTGRES_CONNECT))
    return kept_alive(settings) | {"client_encoding": "UTF8"}  # with SQL_ASCII, psycopg returns text as bytes


def _resolve_password(written: str, environ: Mapping[str, str]) -> str:
    """Resolve a reference such as `${file:/path}`. Raises Unreachable if that fails.

    The reference is resolved again for each session, so that the password can be rotated.
    """
    try:
        return secret_reference.resolve(Secret(written), environ).value
    except DefinitionError as error:  # a rotation may be under way, so a service must try again
        raise Unreachable(f"the password {error.problem}", where=error.where, remedy=error.remedy) from error


def _place(settings: Mapping[str, str], environ: Mapping[str, str]) -> str:
    host = settings.get("host") or environ.get("PGHOST", "local socket")
    port = settings.get("port") or environ.get("PGPORT", "5432")
    return f"PostgreSQL at {host}:{port}"
