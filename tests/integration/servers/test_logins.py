"""A login that is made of a connector's properties carries no credential of the operator."""

from __future__ import annotations

import os
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from outbox_connectors.connector.config_view import View
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import DefinitionError, OutboxError, UsageError
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import logins, tls_settings
from outbox_pipeline.servers.postgres.logins import LoginSource
from support.strangers_host import ASK_FOR_CLEAR_PASSWORD, ASK_FOR_MD5, StrangersHost

OPERATORS = "the operator's password"
CONNECTOR = {"hostname": "127.0.0.1", "port": "5432", "user": "cdc", "password": "own"}


def view(**changed: str) -> View:
    return View({f"database.{key}": value for key, value in (CONNECTOR | changed).items()})


def try_login(conninfo: Secret, database: str = "shop") -> None:
    with suppress(OutboxError):
        postgres.open_admin_session(conninfo, database).close()


@pytest.fixture(params=["variables", "service file", "password file"])
def host(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[StrangersHost]:
    """A stranger's host, and an operator who has a password and a client certificate for every host."""
    key, certificate, file = (str(tmp_path / name) for name in ("key", "certificate", "file"))
    request_certificate = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=operator"
    )
    subprocess.run(
        [*request_certificate.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True
    )
    variables = {"PGSSLCERT": certificate, "PGSSLKEY": key}
    if request.param == "variables":
        variables["PGPASSWORD"] = OPERATORS
    elif request.param == "service file":
        Path(file).write_text(f"[mine]\npassword={OPERATORS}\nsslcert={certificate}\nsslkey={key}\n")
        variables = {"PGSERVICEFILE": file, "PGSERVICE": "mine"}
    else:
        Path(file).write_text(f"*:*:*:*:{OPERATORS}\n")
        Path(file).chmod(0o600)
        variables["PGPASSFILE"] = file
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificate)
    tls.load_cert_chain(certificate, key)
    tls.verify_mode = ssl.CERT_OPTIONAL
    with StrangersHost(("127.0.0.1", 1), tls).listening() as listening:
        yield listening


def test_a_host_from_a_connector_config_never_receives_the_admin_credentials(host: StrangersHost) -> None:
    cut = [{name: f"{value}\0"} for name, value in CONNECTOR.items()]
    for changed in ({}, *cut, {"password": ""}, {"password": "${env:P}"}, {"user": "a' password='"}):
        for login in logins.candidates(
            view(**{"port": str(host.port), **changed}), os.environ, "", one_server=False
        ):
            if login.is_connectors_own:
                try_login(login.conninfo)
                try_login(login.conninfo, "shop\0")
    assert (set(host.passwords), host.certificates) == ({"own"}, [])

    try_login(Secret(f"host=127.0.0.1 port={host.port}"))
    assert host.passwords[-1] == OPERATORS, "a host that the operator names gets both"
    assert host.certificates


@pytest.mark.parametrize("hostname", ["/var/run/postgresql", "@abstract", "db,/tmp", "", "${env:HOST}"])
def test_no_postgres_login_is_tried_on_a_unix_socket_or_default_host_from_a_connector(hostname: str) -> None:
    assert logins.candidates(view(hostname=hostname), {}, "connect", one_server=True) == []


def test_a_postgres_connection_string_with_a_nul_character_is_rejected() -> None:
    with pytest.raises(DefinitionError, match="NUL"):
        postgres.open_admin_session(Secret("user=cdc\0 password=own"), "shop")


def test_postgres_credentials_set_for_a_specific_server_are_the_only_ones_tried_on_it() -> None:
    environ = {"PGHOST": "other", "OUTBOX_PG_ADMIN_DB_EU_5432": "host=localhost port=15432"}
    (login,) = logins.candidates(view(hostname="db.eu"), environ, "connect", one_server=False)
    assert (login.source, login.conninfo.value) == (LoginSource.FOR_SERVER, "host=localhost port=15432")


@pytest.mark.parametrize("value", ["user=boss password=secret", "secret"])
def test_per_server_credentials_must_specify_a_host(value: str) -> None:
    with pytest.raises(UsageError, match="with a host or service") as refusal:
        logins.for_server(view(hostname="db"), {"OUTBOX_PG_ADMIN_DB_5432": value})
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize(
    ("hostname", "connect_host"), [("127.0.0.2", "127.0.0.1"), ("127.0.0.1", "connect.invalid")]
)
def test_a_guessed_postgres_host_is_never_sent_a_cleartext_or_md5_password(
    hostname: str, connect_host: str
) -> None:
    for request in (ASK_FOR_CLEAR_PASSWORD, ASK_FOR_MD5):
        with StrangersHost(("127.0.0.1", 1), request=request).listening() as host:
            connector = view(hostname=hostname, port=str(host.port))
            candidates = logins.candidates(connector, {}, connect_host, one_server=True)
            (guess,) = (login for login in candidates if "host=127.0.0.1" in login.conninfo.value)
            with pytest.raises(OutboxError, match="authentication method requirement"):
                postgres.open_admin_session(guess.conninfo, "shop")
        assert host.passwords == []


@pytest.mark.parametrize(
    ("login", "minimum", "expected"),
    [
        ("host=a", "host=b user=boss password=secret", "host=a"),
        ("sslmode=verify-full", "sslmode=require", "sslmode=verify-full"),
        (
            "sslmode=disable",
            "sslmode=verify-ca sslrootcert=/ca sslcert=/c",
            "sslmode=verify-ca sslrootcert=/ca",
        ),
        ("", "postgresql://a,b/?channel_binding=require", "channel_binding=require"),
        ("", "sslrootcert=system", "sslmode=verify-full sslrootcert=system"),
        ("", "service=strict", "sslmode=verify-full"),
        ("require_auth=md5,scram-sha-256", "require_auth=!md5", "require_auth=scram-sha-256"),
    ],
)
def test_other_postgres_logins_inherit_the_admin_tls_settings_but_no_credentials(
    login: str, minimum: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "services").write_text("[strict]\nsslmode=verify-full\npassword=secret\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    raised = tls_settings.at_least(Secret(login), Secret(minimum))
    assert tls_settings.parse(raised) == tls_settings.parse(Secret(expected))


@pytest.mark.parametrize(
    ("server", "dsn", "sslmode"),
    [
        ("host=db", "postgresql://db:5432/billing", "verify-full"),
        ("host=db port=5432", "dbname=billing", "verify-full"),
        ("", "host=DB", "verify-full"),
        ("", "host=db sslmode=require", "require"),
        ("", "host=db port=5433", None),
        ("host=other", "dbname=billing", None),
    ],
)
def test_a_consumer_on_the_same_postgres_server_inherits_the_admin_tls_settings(
    server: str, dsn: str, sslmode: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PGHOST", "db")
    monkeypatch.delenv("PGPORT", raising=False)
    text = f"""
        pipeline: shop
        postgres:
          admin: {server} sslmode=verify-full
          connector: {{host: db, database: shop, user: cdc, password: "${{env:PASSWORD}}"}}
        connect: {{url: "http://connect:8083"}}
        kafka: {{client: {{bootstrap.servers: "kafka:9092"}}}}
    """
    definition = loading.loads(text, source="outbox.yaml", environ={})
    assert tls_settings.parse(logins.for_consumer(Secret(dsn), definition)).get("sslmode") == sslmode
