"""Copy TLS and authentication requirements between connection strings, so that a fallback is never weaker.

The parameters are described in the PostgreSQL documentation, 32.1.2. A client certificate is a credential,
and is not copied.
"""

from __future__ import annotations

from typing import Final

from psycopg import ProgrammingError, pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox_connectors.errors import DefinitionError
from outbox_connectors.shared.text.masking import Secret

NO_FILE: Final = "/dev/null/none"  # a path that cannot exist
# The values that guarantee something, the weakest first. Others, such as prefer, let the server decide.
_LEVELS: Final = {
    "sslmode": ("require", "verify-ca", "verify-full"),
    "channel_binding": ("require",),
    "gssencmode": ("require",),
    "ssl_min_protocol_version": ("tlsv1.2", "tlsv1.3"),
}
_AUTHORITY_FILES: Final = ("sslrootcert", "sslcrl", "sslcrldir")
_METHODS: Final = frozenset({"none", "password", "md5", "gss", "sspi", "scram-sha-256"})


def at_least(login: Secret, minimum: Secret) -> Secret:
    """Return `login` with each security setting at least as strict as in `minimum`.

    Settings that libpq takes from a service file or the environment are considered for both. Raises
    DefinitionError if either argument is not a valid connection string.
    """
    have, required = _read_effective(login), _read_effective(minimum)
    raised = {}
    for name in _LEVELS:
        if _level(name, have) < _level(name, required):
            raised[name] = required[name]

    if _level("sslmode", required):
        for name in _AUTHORITY_FILES:
            if name in required and have.get(name) != required[name] and name not in parse(login):
                raised[name] = required[name]

    if not _methods(have) <= _methods(required):
        raised["require_auth"] = ",".join(sorted(_methods(have) & _methods(required))) or "none"
    return Secret(make_conninfo(login.value, **raised)) if raised else login


def parse(login: Secret) -> dict[str, str]:
    """Parse a connection string. If it is invalid, raise a DefinitionError that does not include its text."""
    try:
        return {name: str(value) for name, value in conninfo_to_dict(login.value).items()}
    except (ProgrammingError, UnicodeError):
        raise DefinitionError(
            "libpq cannot parse the connection string",
            where="postgres.admin or $OUTBOX_PG_ADMIN",
            remedy="use the form host=… port=… user=… or postgresql://user@host:port/database",
        ) from None


def _read_effective(login: Secret) -> dict[str, str]:
    """Return the parameters that libpq would use for a login, without contacting a server.

    libpq reads its service file only when connecting, so this connects to a Unix socket that cannot exist.
    """
    stated = parse(login)
    nowhere = make_conninfo(login.value, host=NO_FILE, hostaddr="", port=1, passfile=NO_FILE)
    attempt = pq.PGconn.connect_start(nowhere.encode())
    options = attempt.info
    attempt.finish()
    return stated | {
        option.keyword.decode(): option.val.decode(errors="replace") for option in options if option.val
    }


def _level(name: str, settings: dict[str, str]) -> int:
    value = settings.get(name, "").lower()
    return _LEVELS[name].index(value) + 1 if value in _LEVELS[name] else 0


def _methods(settings: dict[str, str]) -> frozenset[str]:
    """Return the authentication methods that `require_auth` allows. A `!` prefix excludes a method."""
    written = settings.get("require_auth", "")
    listed = frozenset(written.replace("!", "").split(","))
    return listed & _METHODS if written and "!" not in written else _METHODS - listed
