"""`outboxctl webhooks`, and the metrics of the workers."""

from __future__ import annotations

import json
import re
import shlex
import sys
import urllib.request
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import TypeAlias
from uuid import uuid4

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from fixtures.stack import Database
from fixtures.webhooks import REFERENCE, SECRET, Hooks
from outbox_connectors.shared.service.health_port import open_health_port
from outbox_connectors.shared.service.signals import Interruption
from outbox_consumers.webhooks import DeliveryPolicy
from outbox_pipeline import cli
from support import pages
from support.waiting import until

Run: TypeAlias = Callable[..., str]


@pytest.fixture
def outboxctl(database: Database, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    for name, value in {**database.server.environ, "PGDATABASE": database.name}.items():
        monkeypatch.setenv(name, value)

    def run(line: str, code: int = 0) -> str:
        returned = cli.run(shlex.split(line), Interruption())
        out, err = capsys.readouterr()
        assert returned == code, out + err
        assert SECRET not in out + err
        return out or err

    return run


def test_webhook_commands_manage_an_endpoint_from_creation_to_removal(hooks: Hooks, outboxctl: Run) -> None:
    def change(line: str) -> None:
        rows = "SELECT e::text FROM inbox_webhook_endpoint e UNION SELECT j::text FROM inbox_job j"
        before = set(hooks.conn.execute(rows))
        assert outboxctl(f"webhooks {line} --dry-run").startswith("acme: would ")
        assert set(hooks.conn.execute(rows)) == before
        assert json.loads(outboxctl(f"webhooks {line} --json"))["applied"]
        assert set(hooks.conn.execute(rows)) != before

    change(f"add acme https://127.0.0.1:1/ --event OrderPlaced --secret {REFERENCE}")
    change("pause acme")
    hooks.publish(1, 2)
    change(f"add acme {hooks.receiver.url}/acme --event * --secret {REFERENCE} --allow-http --replace")
    assert re.search(r"acme +paused +2 ", outboxctl("webhooks list"))
    change("resume acme")
    hooks.receiver.answer = lambda request: 404 if len(hooks.receiver.requests) == 1 else 200
    hooks.deliver()
    assert "HTTP 404" in outboxctl("dead-letters list")
    [last] = json.loads(outboxctl("webhooks deliveries acme --max 1 --json"))
    earlier = outboxctl(f"webhooks deliveries acme --after {last['cursor']}")
    assert earlier == outboxctl("webhooks deliveries acme --failed")
    assert re.search(r"dead +404", earlier)
    change("retry acme")
    change(f"retry acme --id {last['event_id']}")
    hooks.deliver()
    assert hooks.receiver.data() == [1, 2, 1, 2]
    change("rotate acme --secret ${env:NEW}")
    change("remove acme --yes")
    assert json.loads(outboxctl("webhooks list --json")) == []


def test_the_commands_in_the_webhooks_guide_run_successfully(
    hooks: Hooks, outboxctl: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    exec(pages.code("how-to/extras/webhooks", "python")[0], {})
    monkeypatch.setenv("ACME_SECRET", SECRET)
    monkeypatch.setattr("sys.path", [*sys.path])
    monkeypatch.setitem(sys.modules, "sender", SimpleNamespace(app=hooks.app()))
    for line in "".join(pages.code("how-to/extras/webhooks", "sh")).splitlines():
        outboxctl(re.sub(r"\S+://\S+", f"{hooks.receiver.url} --allow-http", line.removeprefix("outboxctl")))
    [request] = hooks.receiver.requests
    assert list(request.event) == list(json.loads(pages.code("how-to/extras/webhooks", "json")[0]))


def test_webhook_command_usage_errors_print_a_one_line_message(outboxctl: Run) -> None:
    assert "run outboxctl inbox init --webhooks" in outboxctl("webhooks list", 1)
    add = f"add acme --event A --secret {REFERENCE}"
    for _ in range(2):
        outboxctl("inbox init --webhooks")
        outboxctl(f"webhooks {add} https://127.0.0.1:1/")
    assert "view inbox_webhook_status: present" in outboxctl("inbox init --webhooks")
    for line, expected in {
        f"{add} http://127.0.0.1:1/": "--allow-http",
        f"{add} https://127.0.0.1:2/": "--replace",
        f"{add} https://127.0.0.1:1/ --event A,B": "each type separately",
        f"rotate acme --secret {SECRET}": "by reference",
        f"rotate acme --secret {REFERENCE} --overlap 9999999days": "too long",
        f"retry acme --id {uuid4()}": "never queued",
        "remove acme": "--yes",
        "pause nobody": "there is no endpoint nobody",
        "deliveries nobody": "there is no endpoint nobody",
    }.items():
        [error] = outboxctl(f"webhooks {line}", 2).splitlines()
        assert expected in error


def test_webhooks_test_command_uses_the_delivery_policy_of_the_application(
    hooks: Hooks, outboxctl: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    hooks.add()
    hooks.endpoints.pause("acme")
    monkeypatch.setattr("sys.path", [*sys.path])
    monkeypatch.setitem(
        sys.modules, "sender", SimpleNamespace(app=hooks.app(), strict=hooks.app(DeliveryPolicy()))
    )
    outboxctl("webhooks test acme --app sender:app --dry-run")
    assert "allow_networks" in outboxctl("webhooks test acme --app sender:strict", 1)
    assert json.loads(outboxctl("webhooks test acme --app sender:app --json"))["status"] == 200
    assert [request.event["type"] for request in hooks.receiver.requests] == ["webhook.test"]
    monkeypatch.setitem(sys.modules, "aiohttp", None)
    assert "outbox-pipeline[webhooks]" in outboxctl("webhooks test acme --app sender:app", 2)


def test_webhook_worker_delivers_and_reports_metrics_with_a_restricted_postgres_role(
    hooks: Hooks, outboxctl: Run, pipeline_name: str
) -> None:
    role = pipeline_name
    hooks.conn.execute(f"CREATE ROLE {role}".encode())
    try:
        outboxctl(f"inbox init --webhooks --grant {role} --consumer shop")
        hooks.add()
        hooks.add("paused")
        hooks.endpoints.pause("paused")
        restricted = replace(hooks, dsn=make_conninfo(hooks.dsn, options=f"-c role={role}"))
        with restricted.working() as app, open_health_port(app._monitored(), "127.0.0.1", 0) as port:
            with psycopg.connect(restricted.dsn) as conn:
                app.publish(conn, "OrderPlaced", id=uuid4())
            until(lambda: hooks.log("outcome"))
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as page:
                found = dict(re.findall(r"^outbox_webhook_(\S+) (\S+)", page.read().decode(), re.M))
    finally:
        hooks.conn.execute(f"DROP OWNED BY {role}; DROP ROLE {role}".encode())
    assert found['attempts_total{endpoint="acme",outcome="delivered"}'] == "1.0"
    assert found['attempt_seconds_count{endpoint="acme"}'] == found['waiting{endpoint="paused"}'] == "1.0"
    assert found['active{endpoint="paused"}'] == found['dead{endpoint="acme"}'] == "0.0"
    assert float(found['oldest_waiting_seconds{endpoint="paused"}']) > 0
