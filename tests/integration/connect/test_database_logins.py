"""No command weakens the definition's TLS settings, or skips a check in silence when its login fails."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from outbox_connectors.connector.record_format import DEBEZIUM_POSTGRES
from support.harness import Pipeline
from support.strangers_host import StrangersHost


@pytest.fixture
def impostor(untouched: Pipeline, monkeypatch: pytest.MonkeyPatch) -> Iterator[StrangersHost]:
    """A host without TLS, to which libpq's variables and the stopped connector of c.json lead."""
    database, name = untouched.site.database, untouched.site.definition.pipeline
    environ = database.server.environ
    with StrangersHost((environ["PGHOST"], int(environ["PGPORT"]))).listening() as host:
        config = {
            "connector.class": DEBEZIUM_POSTGRES,
            "plugin.name": "pgoutput",
            "topic.prefix": name,
            "slot.name": name,
            "database.hostname": "127.0.0.1",
            "database.port": str(host.port),
            "database.dbname": database.name,
            "database.user": environ["PGUSER"],
            "database.password": environ["PGPASSWORD"],
        }
        monkeypatch.chdir(untouched.folder)
        (untouched.folder / "c.json").write_text(json.dumps({"name": name, "config": config}))
        monkeypatch.setenv("PGHOST", "127.0.0.1")
        monkeypatch.setenv("PGPORT", str(host.port))
        monkeypatch.setenv("PGPASSWORD", "of the operator")
        monkeypatch.setenv("OUTBOX_KAFKA_BOOTSTRAP", environ["OUTBOX_KAFKA_BOOTSTRAP"])

        with untouched.client() as client:
            client.create(name, config, "STOPPED")
            yield host
            client.delete(name)


def test_no_command_sends_a_password_to_a_server_that_fails_tls_verification(
    untouched: Pipeline, impostor: StrangersHost
) -> None:
    name, url = untouched.site.definition.pipeline, untouched.site.definition.connect.url
    commands = [
        "plan",
        "adopt --table public.outbox --dry-run",
        "connectors validate --file c.json",
        "connectors register --file c.json --dry-run",
        f"connectors offsets show {name}",
        f"connectors resume {name} --dry-run",
        f"--url {url} --connector {name} connectors offsets show",
        f"--url {url} --connector {name} slots",
        f"--slot {name} status",
    ]
    # The first fails the TLS check. The second does not answer, so that the fallbacks are tried.
    for admin in ("sslmode=verify-full", "port=1 sslmode=verify-full"):
        for command in commands:
            untouched.changed(postgres={"admin": admin}).run(*command.split())
            assert impostor.passwords == [], command

    secured = untouched.changed(postgres={"admin": "sslmode=verify-full"})
    for command in ("inbox init", "dead-letters list --dsn dbname=billing"):
        assert (secured.run(*command.split()).code, impostor.passwords) == (6, []), command
    assert "does not support SSL" in secured.run("connectors", "validate", "--file", "c.json").err

    untouched.changed(postgres={"admin": ""}).run("connectors", "validate", "--file", "c.json")
    assert "of the operator" in impostor.passwords, "without TLS settings, the trap works"


def test_cli_tries_no_fallback_database_connection_after_a_failed_tls_check(
    untouched: Pipeline, impostor: StrangersHost
) -> None:
    before = impostor.connections
    with StrangersHost(("127.0.0.1", 1)).listening() as first:
        pipeline = untouched.changed(postgres={"admin": f"port={first.port} sslmode=require"})
        answer = pipeline.run("connectors", "offsets", "show", untouched.site.definition.pipeline)

    assert (answer.code, impostor.connections) == (6, before)
    assert "server does not support SSL" in answer.err


@pytest.mark.usefixtures("impostor")
def test_stopping_a_connector_warns_if_the_identity_of_its_database_cannot_be_verified(
    untouched: Pipeline,
) -> None:
    name = untouched.site.definition.pipeline
    pipeline = untouched.changed(postgres={"admin": "port=1"}, connect={"connector": name})
    answer = pipeline.run("connectors", "stop")
    assert answer.code == 0
    assert "warning: could not check whether the database is the pipeline's own or a copy" in answer.err
