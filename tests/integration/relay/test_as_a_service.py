"""Relay and watch log JSON, and outlive a rotation of their password."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from uuid import uuid4

import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.stack import Database
from outbox_connectors.errors import Unreachable
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.servers import postgres
from support.harness import PROGRAM, Pipeline
from support.waiting import PATIENCE_SECONDS, until


@pytest.mark.slow
def test_relay_and_watch_survive_a_password_rotation_and_log_json(
    untouched: Pipeline, tmp_path: Path
) -> None:
    site, file = untouched.site, tmp_path / "password"
    sessions = "SELECT pid FROM pg_stat_activity WHERE usename = %s AND application_name LIKE %s"

    def rotate() -> None:
        password = f"it's {uuid4()}"
        with site.admin() as conn:
            role = sql.Identifier(site.writer)
            conn.execute(sql.SQL("ALTER ROLE {} SUPERUSER PASSWORD {}").format(role, password))
            file.write_text(f"{password}\n")
            end = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = %s"
            conn.execute(end, (site.writer,))

    def both_work() -> None:
        assert untouched.run("send", "order", "1", "Placed", "{}").code == 0
        until(lambda: not untouched.sql("SELECT 1 FROM outbox"), "the relay has published the row")
        with site.admin() as conn:
            until(lambda: conn.execute(sessions, (site.writer, "%watch sample")).fetchall(), "the watch")

    assert untouched.run("relay", "--init", "--stripes", "1").code == 0
    rotate()
    admin = make_conninfo(site.database.conninfo, user=site.writer, password=f"${{file:{file}}}")
    definition = tmp_path / "rotating.yaml"
    definition.write_text(json.dumps(untouched.changed(postgres={"admin": admin}).site.document))
    logs = {tmp_path / "relay.log": ["relay"], tmp_path / "watch.log": ["watch", "--no-history"]}
    services = []
    try:
        for log, command in logs.items():
            with log.open("w") as stream:
                arguments = [str(PROGRAM), "-f", str(definition), *command, "--log-format", "json"]
                services.append(subprocess.Popen(arguments, stdout=stream, stderr=stream))
        both_work()
        until(lambda: '"verdict"' in (tmp_path / "watch.log").read_text(), "a verdict")
        rotate()
        both_work()
    finally:
        for service in services:
            service.terminate()
            service.wait(PATIENCE_SECONDS)
    for log in logs:
        lines = [json.loads(line) for line in log.read_text().splitlines()]
        assert lines
        assert all({"time", "level", "message"} <= line.keys() for line in lines)


def test_a_password_file_reference_is_not_resolved_for_connector_credentials(
    database: Database, tmp_path: Path
) -> None:
    file = tmp_path / "password"
    reference = make_conninfo(database.conninfo, password=f"${{file:{file}}}")
    with pytest.raises(Unreachable, match="the password cannot be read"):
        postgres.connect(Secret(reference), application_name="test")
    file.write_text(database.server.environ["PGPASSWORD"])
    postgres.connect(Secret(reference), application_name="test").close()
    of_connector = make_conninfo(reference, passfile="/dev/null/none")
    with pytest.raises(Unreachable):
        postgres.connect(Secret(of_connector), application_name="test")
