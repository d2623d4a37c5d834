"""Helpers for PostgreSQL connections: TCP keepalives, pooler detection and one-line connection errors."""

from __future__ import annotations

import re
import selectors
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any, Final

import psycopg
from psycopg.pq import ExecStatus

from outbox_connectors.errors import AccessDenied, LoginFailed, Unreachable

# These detect a dead host or a broken network. Without them, a sending client notices the failure only after
# about 15 minutes (tcp_retries2), and a waiting client only after more than two hours (tcp_keepalive_time).
# psycopg has no timeout of its own. A slow server is not affected, because its kernel still responds. The
# keepalives also prevent firewalls from dropping idle sessions.
# libpq's connection parameters (PostgreSQL documentation, 32.1.2), in seconds; tcp_user_timeout in
# milliseconds.
KEEPALIVE: Final = {
    "keepalives_idle": "30",
    "keepalives_interval": "10",
    "keepalives_count": "3",
    "tcp_user_timeout": "60000",
}


class TlsCheckFailed(Unreachable):
    """The server's identity could not be verified, or it lacks the protection that the client requires."""


def kept_alive(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return libpq connection parameters with defaults added for any missing TCP keepalive settings."""
    return {**KEEPALIVE, **settings}


_STATEMENT: Final = "SELECT pg_catalog.pg_backend_pid()"
_ATTEMPTS: Final = 5
_PATIENCE_SECONDS: Final = 3.0


def probe_for_shared_sessions(
    conn: psycopg.Connection[Any],
    connect_again: Callable[[], psycopg.Connection[Any]],
    answer_seconds: float | None = None,
) -> bool:
    """Return whether `conn` goes through a pooler in transaction or statement mode.

    `conn` must be a fresh connection in autocommit mode. The check takes one round trip if there is no pooler
    or proxy. Otherwise it calls `connect_again` to open a temporary second connection to the same server. It
    changes no settings, prepares no statements and takes no locks. Raises psycopg.Error if a query fails, or
    if `conn` does not respond within `answer_seconds`.

    A pooler reports a process id at login that differs from `pg_backend_pid()` (observed with PgBouncer
    1.18). In session mode, which is as safe as a direct connection, each open connection keeps a backend to
    itself. A backend that is shared or that changes therefore proves transaction mode.
    """

    def query_own_backend() -> int:
        pid = _query_backend_pid(conn, answer_seconds)
        if pid is None:
            raise psycopg.OperationalError(f"no answer within {answer_seconds:g} s of the login")
        return pid

    first_pid = query_own_backend()
    if first_pid == conn.info.backend_pid:
        return False

    with closing(connect_again()) as second:
        for _ in range(_ATTEMPTS):
            second_pid = _query_backend_pid(second, _PATIENCE_SECONDS)
            if second_pid is None:  # the second client is waiting for a backend, which implies session mode
                return False
            if second_pid == first_pid or query_own_backend() != first_pid:
                return True
    return False


def _await_socket(socket: int, event: int, timeout_seconds: float | None) -> bool:
    """Wait until a socket is ready for `event`, and return False on timeout.

    Uses a selector because select.select() fails in a process with more than 1,024 open files.
    """
    with selectors.DefaultSelector() as selector:
        selector.register(socket, event)
        return bool(selector.select(timeout_seconds))


def _query_backend_pid(conn: psycopg.Connection[Any], patience_seconds: float | None) -> int | None:
    """Return the PID of the PostgreSQL backend that currently serves `conn`, or None on timeout."""
    protocol = conn.pgconn
    protocol.send_query(_STATEMENT.encode())
    while protocol.flush():
        _await_socket(protocol.socket, selectors.EVENT_WRITE, None)

    while protocol.is_busy():
        if not _await_socket(protocol.socket, selectors.EVENT_READ, patience_seconds):
            return None
        protocol.consume_input()

    results = list(iter(protocol.get_result, None))
    if not results or results[0].status != ExecStatus.TUPLES_OK:
        message = results[0].error_message.decode("utf-8", "replace") if results else "no answer"
        raise psycopg.OperationalError(message)
    return int(results[0].get_value(0, 0) or 0)


# (part of libpq's or the server's message, remedy). The first match wins. `{dsn}` is the setting that holds
# the connection string.
_REMEDIES: Final = (
    ("certificate expired", "renew the client certificate (sslcert in {dsn}, PGSSLCERT)"),
    ("valid client certificate", "set sslcert and sslkey in {dsn}, or PGSSLCERT and PGSSLKEY"),
    ("alert unknown ca", "use a client certificate (sslcert) signed by an authority that the server trusts"),
    (
        "does not match host name",
        "use a host name that is listed in the server's certificate ({dsn}, PGHOST)",
    ),
    ("server does not support SSL", "check that this is the right server, and enable TLS on it"),
    (
        "certificate verify failed",
        "point sslrootcert to the authority that signed the server's certificate; check both expiry dates",
    ),
    ("root certificate file", "point sslrootcert to the authority that signed the server's certificate"),
    ("password authentication failed", "check the user and password ({dsn}, PGUSER, PGPASSWORD)"),
    ("no password supplied", "set a password in {dsn}, PGPASSWORD or a .pgpass file"),
    # With sslmode=prefer, libpq tries again without TLS after the errors above, and adds this one.
    ("no encryption", "the server requires TLS: add sslmode=verify-full and sslrootcert"),
    ("no pg_hba.conf entry", "add a line for this user, database and address to pg_hba.conf and reload"),
    ("permission denied for database", "GRANT CONNECT ON DATABASE to this role"),
    ("role ", "create the role, or set another user in {dsn} or PGUSER"),
    ("database ", "create the database, or correct {database}"),
    ("too many clients", "close sessions or raise max_connections"),
    ("remaining connection slots", "close sessions or raise max_connections"),
    ("starting up", "wait until the server has started"),
    ("shutting down", "wait until the server is back"),
    ("cannot be resolved", "check the host ({dsn}, PGHOST)"),
    ("could not translate host name", "check the host ({dsn}, PGHOST)"),
    ("refused", "check host and port ({dsn}, PGHOST, PGPORT) and that the server is up"),
    ("timeout", "check host, port and firewall ({dsn}, PGHOST, PGPORT)"),
)
_REJECTIONS: Final = (
    ("server does not support SSL", TlsCheckFailed),
    ("SSL error", TlsCheckFailed),
    ("root certificate file", TlsCheckFailed),
    ("does not match host name", TlsCheckFailed),
    ("channel binding", TlsCheckFailed),
    ("authentication failed", LoginFailed),
    ("no password supplied", LoginFailed),
    ("permission denied for ", AccessDenied),
)
# psycopg's own message; it contains None if the host came from PGHOST.
NO_SUCH_OBJECT: Final = "no_such_object"  # the code of an error about an unknown database or role
_UNRESOLVED: Final = re.compile(r"failed to resolve host (?:None|'[^']*'): (?:\[Errno -?\d+\] )?([^;]*)")


def unreachable(message: str, where: str, *, dsn: str, database: str, otherwise: str = "") -> Unreachable:
    """Build a one-line Unreachable error from libpq's message about a failed connection.

    For a rejected login, the error is a TlsCheckFailed, LoginFailed or AccessDenied. `dsn` and `database` are
    the names, not the values, of the settings that the remedy refers to. `otherwise` is the remedy for a
    message that is not recognised.
    """
    lines = dict.fromkeys(" ".join(line.split()) for line in message.splitlines() if line.strip())
    problem = _UNRESOLVED.sub(r"the host's name cannot be resolved: \1", "; ".join(lines))
    remedy = next((advice for part, advice in _REMEDIES if part in problem), otherwise)
    code = NO_SUCH_OBJECT if "does not exist" in message else ""
    return _kind(problem)(problem, where=where, remedy=remedy.format(dsn=dsn, database=database), code=code)


def _kind(problem: str) -> type[Unreachable]:
    kinds = (kind for part, kind in _REJECTIONS if part in problem)
    return next(kinds, Unreachable)
