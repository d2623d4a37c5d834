"""List the credentials to try for the database of a connector that outboxctl did not create.

Anyone who can register a connector controls its `database.*` properties. The operator's credentials are
therefore sent only to servers that the operator specified, and are never combined with those properties. A
fallback never has weaker TLS settings than the operator's login that was tried before it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from psycopg import ProgrammingError, pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox_connectors.connector.config_view import View
from outbox_connectors.definition import Definition
from outbox_connectors.errors import UsageError
from outbox_connectors.shared.local_host import is_local
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.servers.postgres import tls_settings
from outbox_pipeline.servers.postgres.tls_settings import NO_FILE

ADMIN_VARIABLE: Final = "OUTBOX_PG_ADMIN"
# libpq takes missing parameters from a service file, the environment or the home directory (PostgreSQL
# documentation, 32.15 to 32.19). These values prevent that, because libpq ignores a certificate or password
# file that does not exist.
_NO_CREDENTIALS: Final = {
    "passfile": NO_FILE,
    "sslcert": NO_FILE,
    "sslkey": NO_FILE,
    "gssencmode": "disable",
    "krbsrvname": "none",  # no Kerberos ticket is issued for this service
    "hostaddr": "",
    "options": "",
}
_SINCE_LIBPQ_16: Final = {"require_auth": "none,password,md5,scram-sha-256", "sslcertmode": "disable"}
# Excludes host lists, and Unix sockets, where the operator's system account would act as the credential.
_HOST: Final = re.compile(r"[A-Za-z0-9_:][A-Za-z0-9_.:-]*")
_OF_A_SERVER: Final = re.compile(rf"{ADMIN_VARIABLE}_\w+_[0-9]+")
_PORT: Final = re.compile(r"[0-9]{1,5}")


class LoginSource(Enum):
    """Where a login comes from."""

    DEFINITION = auto()  # postgres.admin, for a connector on the server of postgres.connector
    FOR_SERVER = auto()  # set by the operator for the connectors with this host and port
    ENVIRONMENT = auto()  # set by the operator as the default for all servers
    CONNECTOR = auto()  # the connector's own, at its database's host
    CONNECTOR_AT_CONNECT = auto()  # the same at Kafka Connect's host, where containers publish ports


@dataclass(frozen=True, slots=True)
class Login:
    """A libpq connection string without a database. If it is empty, the PG* environment variables apply."""

    conninfo: Secret
    source: LoginSource

    @property
    def is_connectors_own(self) -> bool:
        return self.source in (LoginSource.CONNECTOR, LoginSource.CONNECTOR_AT_CONNECT)

    def at_least(self, minimum: Secret) -> Login:
        """Return this login with TLS settings that are no weaker than those of `minimum`."""
        return Login(tls_settings.at_least(self.conninfo, minimum), self.source)


def candidates(
    view: View,
    environ: Mapping[str, str],
    connect_host: str,
    *,
    one_server: bool,
    definition: Definition | None = None,
) -> list[Login]:
    """Return the logins to try for a connector's server, the most likely first. Opens no connection.

    If the operator has set a login for this server, it is the only candidate. The default login from the
    environment points to a single server, so it comes last unless `one_server` is set. The definition's TLS
    settings apply to every login, except an operator's login with an explicit sslmode. Raises UsageError or
    DefinitionError if a connection string is invalid.
    """
    if for_server(view, environ):
        return [Login(from_environment(environ, definition, variable(view)), LoginSource.FOR_SERVER)]

    minimum = definition.postgres.admin if definition else Secret("")
    own = [login.at_least(minimum) for login in _own_logins(view, connect_host)]
    if not any(environ.get(name) for name in (ADMIN_VARIABLE, "PGHOST", "PGHOSTADDR", "PGSERVICE")):
        return own

    general = Login(from_environment(environ, definition), LoginSource.ENVIRONMENT)
    return with_fallbacks(general, own) if one_server else [*own, general]


def with_fallbacks(first: Login, others: Sequence[Login]) -> list[Login]:
    """Return `first`, followed by the other logins, with their TLS settings raised to at least its own."""
    fallbacks = (login.at_least(first.conninfo) for login in others)
    return [first, *(login for login in fallbacks if login.conninfo != first.conninfo)]


def from_environment(
    environ: Mapping[str, str], definition: Definition | None, name: str = ADMIN_VARIABLE
) -> Secret:
    """Return the login in the variable `name`. The definition's TLS settings apply unless it sets sslmode."""
    return _with_tls_of(definition, Secret(environ.get(name, "")))


def _with_tls_of(definition: Definition | None, given: Secret) -> Secret:
    # libpq uses the same PGPASSWORD for both logins, and the definition's TLS settings must protect it.
    if definition is None or "sslmode" in tls_settings.parse(given):
        return given
    return tls_settings.at_least(given, definition.postgres.admin)


def for_consumer(dsn: Secret, definition: Definition) -> Secret:
    """Return the connection string for a consumer's database.

    If the database is on the same server as postgres.admin and `dsn` has no sslmode, the definition's TLS
    settings are added.
    """
    if _read_address(dsn) != _read_address(definition.postgres.admin):
        return dsn
    return _with_tls_of(definition, dsn)


def _read_address(login: Secret) -> list[str]:
    """Return the parameters that select a login's server, including libpq's variables and defaults."""
    defaults = {
        option.keyword.decode(): option.val.decode(errors="replace")
        for option in pq.Conninfo.get_defaults()
        if option.val
    }
    settings = defaults | tls_settings.parse(login)
    return [settings.get(name, "").lower() for name in ("host", "hostaddr", "port", "service")]


def variable(view: View) -> str:
    """Return the environment variable for a connector's server: OUTBOX_PG_ADMIN_DB_EU_5432 for db.eu:5432."""
    address = f"{view.config.get('database.hostname', '')}_{view.config.get('database.port') or 5432}"
    return f"{ADMIN_VARIABLE}_{re.sub('[^A-Za-z0-9]', '_', address).upper()}"


def remedy(view: View) -> str:
    """Return advice on how to configure credentials for a connector's server."""
    return f"set {variable(view)} to host=… port=… user=… password=… for a pg_monitor role on that server"


def for_server(view: View, environ: Mapping[str, str]) -> Login | None:
    """Return the login that the operator has set for a connector's server, if any.

    Raises UsageError if it has no host, because the host must not come from the connector or from PGHOST.
    """
    name = variable(view)
    given = environ.get(name)
    return _named_login(name, given) if given else None


def of_operator(environ: Mapping[str, str], definition: Definition | None) -> list[Secret]:
    """Return the operator's default and per-server logins. An invalid per-server login raises UsageError."""
    names = sorted(name for name in environ if _OF_A_SERVER.fullmatch(name) and environ[name])
    given = (_named_login(name, environ[name]).conninfo for name in names)
    return [from_environment(environ, definition), *(_with_tls_of(definition, login) for login in given)]


def _named_login(name: str, given: str) -> Login:
    try:
        settings = conninfo_to_dict(given)
    except (ProgrammingError, UnicodeError):
        settings = {}
    if not any(settings.get(key) for key in ("host", "hostaddr", "service")):
        raise UsageError(
            f"{name} is not a connection string with a host or service",
            remedy="use the form host=… port=… user=…, service=… or postgresql://user@host:port",
        )
    return Login(Secret(given), LoginSource.FOR_SERVER)


def admin_variable(view: View, environ: Mapping[str, str]) -> str:
    """Return the name of the connector's per-server variable if it is set, and otherwise OUTBOX_PG_ADMIN."""
    return variable(view) if for_server(view, environ) else ADMIN_VARIABLE


def is_connectors_own(settings: Mapping[str, object]) -> bool:
    """Return whether a parsed connection string holds a connector's credentials, not the operator's."""
    return settings.get("passfile") == NO_FILE


def _own_logins(view: View, connect_host: str) -> list[Login]:
    """Return logins that use the connector's credentials on the database host and on Connect's host.

    The list is empty unless host, port, user and password are all literal, because libpq would fill in the
    operator's own values for missing ones.
    """
    host = view.get("database.hostname").strip("[]")
    login = {name: view.get(f"database.{name}") for name in ("port", "user", "password")}
    login["sslmode"] = view.get("database.sslmode").lower() or "prefer"
    is_complete = all(value and value.isprintable() for value in login.values())
    if not (is_complete and _HOST.fullmatch(host) and _PORT.fullmatch(login["port"])):
        return []

    settings = login | _NO_CREDENTIALS | (_SINCE_LIBPQ_16 if pq.version() >= 160000 else {})
    # If the worker runs on another machine, its localhost is not ours.
    is_guess = bool(connect_host) and is_local(host) and not is_local(connect_host)
    own = [Login(_at_host(host, settings, is_guess=is_guess), LoginSource.CONNECTOR)]
    if connect_host not in ("", host):
        own.append(Login(_at_host(connect_host, settings, is_guess=True), LoginSource.CONNECTOR_AT_CONNECT))
    return own


def _at_host(host: str, settings: dict[str, str], *, is_guess: bool) -> Secret:
    """Return a connection string. If the host is a guess, clear-text and MD5 passwords are disabled."""
    if is_guess and "require_auth" in settings:
        settings = settings | {"require_auth": "none,scram-sha-256"}
    elif is_guess:  # the only way to insist on SCRAM before libpq 16; it needs TLS
        settings = settings | {"channel_binding": "require"}
    return Secret(make_conninfo("", host=host, **settings))
