"""Why PostgreSQL could not be reached, in one line that says what to do."""

from __future__ import annotations

import pytest

from outbox_connectors.errors import AccessDenied, ExitCode, LoginFailed, Unreachable
from outbox_connectors.shared.postgres.postgres_connection import unreachable


@pytest.mark.parametrize(
    ("message", "remedy"),
    [
        ("connection refused", "check host and port (the dsn, PGHOST, PGPORT) and that the server is up"),
        ('role "x" does not exist', "create the role, or set another user in the dsn or PGUSER"),
        ('database "x" does not exist', "create the database, or correct the dsn's dbname"),
        ("never heard of", "ask"),
    ],
)
def test_connection_error_advice_mentions_the_relevant_setting(message: str, remedy: str) -> None:
    error = unreachable(message, "PostgreSQL", dsn="the dsn", database="the dsn's dbname", otherwise="ask")
    assert error.remedy == remedy


def test_duplicate_lines_in_a_connection_error_are_shown_once() -> None:
    message = "host  a: connection refused\nhost  a: connection refused\n\thost b: timeout expired\n"
    error = unreachable(message, "PostgreSQL", dsn="", database="")
    assert error.problem == "host a: connection refused; host b: timeout expired"


@pytest.mark.parametrize("host", ["None", "'db.invalid'"])
def test_error_for_an_unresolvable_host_includes_the_address_and_setting(host: str) -> None:
    said = f"failed to resolve host {host}: [Errno -2] Name or service not known"
    error = unreachable(said, "PostgreSQL at db.invalid:5432", dsn="postgres.admin", database="here")
    assert str(error) == (
        "PostgreSQL at db.invalid:5432: the host's name cannot be resolved: Name or service not known; "
        "check the host (postgres.admin, PGHOST)"
    )


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        ('FATAL:  password authentication failed for user "x"', LoginFailed),
        ("fe_sendauth: no password supplied", LoginFailed),
        ('FATAL:  permission denied for database "x"', AccessDenied),
        ("connection refused", Unreachable),
    ],
)
def test_login_and_permission_failures_are_distinguished_from_connection_failures(
    message: str, kind: type[Unreachable]
) -> None:
    error = unreachable(message, "PostgreSQL", dsn="", database="")
    assert type(error) is kind
    assert error.exit_code is ExitCode.UNREACHABLE


@pytest.mark.parametrize(
    "message",
    [
        "server does not support SSL, but SSL was required",
        'root certificate file "root.crt" does not exist',
        "SSL error: certificate verify failed",
        'server certificate for "db" does not match host name "other"',
    ],
)
def test_advice_for_a_tls_error_never_suggests_changing_sslmode(message: str) -> None:
    remedy = unreachable(message, "PostgreSQL", dsn="postgres.admin", database="the database").remedy
    assert remedy
    assert "sslmode" not in remedy
