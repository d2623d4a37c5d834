"""Choose the credentials with which commands connect to a connector's database.

The module `logins` lists the candidates and their TLS settings. `choose` tries them in order.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

import psycopg

from outbox_connectors.connector.changes import server_of
from outbox_connectors.connector.config_view import View
from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.local_host import is_local
from outbox_connectors.shared.postgres.postgres_connection import TlsCheckFailed
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.connect import answers, source_database, source_server
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.connect.source_database import LoginPlace
from outbox_pipeline.connect.source_server import UnknownServer
from outbox_pipeline.servers import Connection, postgres, time_limits
from outbox_pipeline.servers.postgres import logins
from outbox_pipeline.servers.postgres.logins import Login, LoginSource


@dataclass(frozen=True, slots=True)
class ChosenLogin:
    """The result of trying several logins: the successful login, if any, and the failed attempts."""

    login: Login | None = None
    failures: tuple[tuple[Login, OutboxError], ...] = ()

    @property
    def conninfo(self) -> Secret | None:
        return self.login.conninfo if self.login else None

    @property
    def problem(self) -> OutboxError | None:
        """The error of the most likely login, or None if a login succeeded or there were no candidates."""
        return self.failures[0][1] if self.failures and not self.login else None


def choose(
    candidates: Sequence[Login], config: Mapping[str, str], verify: Callable[[Connection], None]
) -> ChosenLogin:
    """Try the logins in order, and return the first that reaches the database server specified in `config`.

    `verify` must raise UnknownServer if a session is on a different server. It is not called for a login that
    the operator configured for this particular server.

    A server that fails a TLS check may be an impostor, so no further logins are tried. There is one
    exception: if the connector's own login fails the check, the operator's logins are still tried. Otherwise,
    a connector's author could lock the operator out.
    """
    failures: list[tuple[Login, OutboxError]] = []
    for login in candidates:
        distrusted = [failed for failed, error in failures if isinstance(error, TlsCheckFailed)]
        if any(login.is_connectors_own or not failed.is_connectors_own for failed in distrusted):
            continue
        if login.source is LoginSource.FOR_SERVER:  # no other login follows it, so there is nothing to try
            return ChosenLogin(login, tuple(failures))

        try:
            with open_session(login.conninfo, config) as conn:
                if login.source is not LoginSource.DEFINITION:
                    verify(conn)
        except psycopg.Error as error:
            failures.append((login, postgres.failure(error)))
        except OutboxError as error:
            failures.append((login, error))
        else:
            return ChosenLogin(login, tuple(failures))
    return ChosenLogin(None, tuple(failures))


def list_candidates(
    view: View,
    environ: Mapping[str, str],
    connect_url: str | None,
    definition: Definition | None,
    *,
    one_server: bool,
    as_admin: bool,
) -> list[Login]:
    """List the logins to try for a connector's database, in order.

    `connect_url` is None if a file is checked without Kafka Connect. With `as_admin`, the definition's
    `postgres.admin` is one of the logins. See `logins.candidates` for `one_server`.
    """
    connect_host = urlsplit(connect_url or "").hostname or ""
    candidates = logins.candidates(view, environ, connect_host, one_server=one_server, definition=definition)
    if connect_url is None:  # when checking only a file, never contact a server that only the file specifies
        candidates = [login for login in candidates if not login.is_connectors_own]
    if as_admin and definition is not None:
        return _with_admin(candidates, view.config, definition)
    return candidates


def _with_admin(
    candidates: Sequence[Login], config: Mapping[str, str], definition: Definition
) -> list[Login]:
    """Put `postgres.admin` first, unless the connector uses a different server with dedicated credentials."""
    admin, server = definition.postgres.admin, definition.postgres.login
    if server is not None:
        address = {"database.hostname": server.host, "database.port": str(server.port)}
        if source_server.is_same_server(config, address):
            return logins.with_fallbacks(Login(admin, LoginSource.DEFINITION), candidates)

    if any(login.source is LoginSource.FOR_SERVER for login in candidates):
        return list(candidates)
    return logins.with_fallbacks(Login(admin, LoginSource.ENVIRONMENT), candidates)


def for_config(
    config: Mapping[str, str], client: ConnectClient | None, definition: Definition | None
) -> ChosenLogin:
    """Choose the login for the database in `config`. The connector need not be registered."""
    view = View({"database.port": "5432", **config})
    if not view.reads_postgres or not view.get("database.dbname"):
        return ChosenLogin()

    connect_url = client.url if client else None
    candidates = list_candidates(view, os.environ, connect_url, definition, one_server=True, as_admin=True)

    def verify(conn: Connection) -> None:
        if not _is_server_of(conn, view.config, client):
            server = f"{conn.info.host}:{conn.info.port}"
            raise UnknownServer(f"the server at {server} is not known to be {server_of(config)}")

    return choose(candidates, config, verify)


def is_pooled(config: Mapping[str, str], client: ConnectClient, definition: Definition | None) -> bool:
    """Return whether the connector's address is a pooler that does not support replication.

    Connect's validation does not detect this, because it opens only an ordinary session. This function opens
    a replication connection with the connector's own credentials. Returns False if that is not possible.
    """
    view = View({"database.port": "5432", **config})
    is_elsewhere = is_local(view.get("database.hostname")) and not is_local(
        urlsplit(client.url).hostname or ""
    )
    if not (view.reads_postgres and view.streams and view.get("database.dbname")) or is_elsewhere:
        return False

    for login in list_candidates(view, os.environ, client.url, definition, one_server=True, as_admin=True):
        if login.source is LoginSource.CONNECTOR:
            try:
                postgres.identify_system(login.conninfo, view.get("database.dbname"))
            except (OutboxError, psycopg.Error) as error:
                return re.search(answers.NO_REPLICATION, str(error)) is not None
    return False


def is_shown_to_reach(
    login: Secret | None, config: Mapping[str, str], address: Mapping[str, str], client: ConnectClient | None
) -> bool:
    """Connect with `login`, and return whether its server is confirmed to be the one at `address`."""
    if login is None:
        return False

    host, _, port = server_of(address).rpartition(":")
    with suppress(OutboxError, psycopg.Error), open_session(login, config) as conn:
        return _is_server_of(conn, {**config, "database.hostname": host, "database.port": port}, client)
    return False


def _is_server_of(conn: Connection, config: Mapping[str, str], client: ConnectClient | None) -> bool:
    if source_server.has_address(conn, View(config), client.url if client else "http://localhost"):
        return True
    # A name such as postgres:5432 may resolve only on the worker, so watch for the worker's login.
    return client is not None and source_database.probe_config(conn, client, config) is LoginPlace.HERE


def open_session(login: Secret, config: Mapping[str, str]) -> Connection:
    """Open a session in a connector's database, with a short response timeout."""
    database = View(config).get("database.dbname")
    return postgres.open_admin_session(login, database, answer_seconds=time_limits.POSTGRES_FIRST_ANSWER)
