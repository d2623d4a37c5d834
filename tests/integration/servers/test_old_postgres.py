"""On PostgreSQL 13 every way in ends with one line, and nothing is created."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode, Unsupported
from outbox_consumers import Consumer
from support.harness import Pipeline, run_outboxctl
from support.secret_files import from_file

pytestmark = pytest.mark.slow
LINE = "PostgreSQL 13 is not supported; upgrade it to 14 or later"


@pytest.fixture
def pipeline(postgres_server: Callable[[int], Stack], new_site: NewSite, tmp_path: Path) -> Pipeline:
    return Pipeline(new_site(postgres_server(13)), tmp_path)


def test_commands_reject_postgres_13_with_a_one_line_error(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    conninfo = pipeline.site.database.conninfo
    commands = (
        "plan",
        "apply",
        "doctor",
        "status",
        "watch",
        "slots",
        "audit",
        "recover",
        "relay --init",
    )
    answers = [pipeline.run(*command.split()) for command in (*commands, "relay", "send order 1 Placed {}")]
    answers.append(pipeline.run("inbox", "init", "--dsn", from_file(conninfo)))
    monkeypatch.setenv("OUTBOX_PG_ADMIN", conninfo)
    answers.append(run_outboxctl(["--slot", "any", "status"], ()))
    for answer in answers:
        assert (answer.code, answer.out) == (ExitCode.REFUSED, ""), answer
        (line,) = answer.err.splitlines()
        assert line.endswith(LINE)
    assert pipeline.sql("SELECT 1 FROM pg_tables WHERE schemaname = 'public'") == []


def test_a_consumer_does_not_start_on_postgres_13(pipeline: Pipeline) -> None:
    kafka = {"bootstrap.servers": pipeline.site.database.server.kafka}
    app = Consumer("billing", kafka=kafka, topics=["orders"], dsn=pipeline.site.database.conninfo)
    app.handler("Placed")(lambda conn, event: None)
    with pytest.raises(Unsupported, match=LINE):
        app.run()
