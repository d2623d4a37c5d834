"""The example services run as their guides say, and the guides show their code."""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from fixtures.stack import Database, Stack
from support import example_services, pages
from support.compose_servers import terminal_with_docker
from support.example_services import ExampleService
from support.free_port import free_port
from support.pages import ROOT
from support.run_length import LONG
from support.waiting import PATIENCE_SECONDS, until

OURS = re.compile(r"outbox|inbox|include_name|OrderPlaced|billing", re.IGNORECASE)
WHOLLY_OURS = ("events.py", "billing.py")


def code_lines(path: Path) -> list[str]:
    text = path.read_text("utf-8")
    docstring = ast.get_docstring(ast.parse(text), clean=False)
    return [line.strip() for line in text.replace(f'"""{docstring}"""', "").splitlines() if line.strip()]


def python_files(example: str) -> list[Path]:
    return list((ROOT / "examples" / example).rglob("*.py"))


def service_files(example: str) -> list[Path]:
    return [path for path in python_files(example) if not path.name.startswith(("test_", "conftest"))]


@pytest.mark.parametrize("example", example_services.NAMES)
def test_example_services_need_at_most_25_lines_of_outbox_code(example: str) -> None:
    """Events and handlers count whole, apart from imports that any service has."""
    lines = [
        line
        for path in service_files(example)
        for line in code_lines(path)
        if OURS.search(line) or (path.name in WHOLLY_OURS and not line.startswith(("import ", "from ")))
    ]
    assert len(lines) <= 25, "\n".join(lines)


@pytest.mark.parametrize("example", example_services.NAMES)
def test_python_code_in_each_framework_guide_matches_its_example_project(example: str) -> None:
    shown = {
        line.strip()
        for block in pages.code(f"how-to/start/{example}", "python")
        for line in block.splitlines()
    }
    assert shown - {line for path in python_files(example) for line in code_lines(path)} == {""}


def test_fastapi_example_starts_the_consumer_only_when_enabled_by_an_env_variable() -> None:
    program = """
import os
from unittest import mock
from fastapi.testclient import TestClient
from store.api import api, billing

for expected in (False, True):
    with mock.patch.object(type(billing), "running") as running, TestClient(api):
        assert running.called == expected
    os.environ["RUN_CONSUMER"] = "1"
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT / "examples" / "fastapi", check=True)


def answers(client: httpx.Client) -> bool:
    try:
        return client.get("/invoices").is_success
    except httpx.TransportError:
        return False


def blocks_of_guide(example: str) -> tuple[pages.CodeBlock, pages.CodeBlock]:
    """Return the commands that start the servers, and those that run the service."""
    blocks = pages.blocks(pages.read(f"how-to/start/{example}"))
    start, run = (block for block in blocks if block.mark == "tested by tests/acceptance/test_examples.py")
    return start, run


def bill_twenty_orders(service: ExampleService, example: str, commands: str) -> None:
    """Run the commands and place orders; each must get one invoice."""
    port = free_port()
    with ExitStack() as running:
        for line in commands.replace("8000", str(port)).splitlines():
            if line.endswith("&"):
                running.enter_context(service.running(line.removesuffix("&")))
            else:
                service.run(line)
        address = f"http://127.0.0.1:{port}"
        client = running.enter_context(
            httpx.Client(base_url=address, timeout=PATIENCE_SECONDS, trust_env=False)
        )
        until(lambda: answers(client))

        orders = {}
        for total in (f"{number}.10" for number in range(1, 21)):
            body = {"total": total}
            sent = (
                client.post("/orders", json=body)
                if example == "fastapi"
                else client.post("/orders", data=body)
            )
            orders[sent.json()["id"]] = total
        until(lambda: len(client.get("/invoices").json()) >= len(orders))
        invoices = client.get("/invoices").json()
        replayed = service.run(f"outboxctl replay --aggregate order {min(orders)} --reason test")
    assert sorted((one["order_id"], one["total"]) for one in invoices) == sorted(orders.items())
    assert "1 event published again" in replayed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("example", "publisher"),
    [("fastapi", "relay"), ("django", "relay"), *([("django", "cdc")] if LONG else [])],
)
@pytest.mark.timeout(900)
def test_example_services_run_as_documented_and_create_one_invoice_per_order(
    stack: Stack, new_database: Callable[[Stack], Database], tmp_path: Path, example: str, publisher: str
) -> None:
    service = example_services.copy(example, tmp_path, new_database(stack))
    commands = blocks_of_guide(example)[1].text
    with ExitStack() as cleanup:
        if publisher == "cdc":
            commands = re.sub(r"pytest.*\n.*relay --init.*\n.*relay &", "outboxctl apply --no-wait", commands)
            cleanup.callback(service.run, "outboxctl destroy --yes --data")
        bill_twenty_orders(service, example, commands)


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.kafka
@pytest.mark.connect
@pytest.mark.docker
@pytest.mark.timeout(900)
@pytest.mark.parametrize("example", example_services.NAMES)
def test_fastapi_and_django_guides_work_as_written_on_docker(tmp_path: Path, example: str) -> None:
    folder = tmp_path / example
    left_out = shutil.ignore_patterns("outbox.yaml", "compose.yaml", "__pycache__", ".*")
    shutil.copytree(ROOT / "examples" / example, folder, ignore=left_out)
    start, run = blocks_of_guide(example)
    with terminal_with_docker(folder) as terminal:
        for command in start.commands():
            terminal.run(command)
        servers = Stack("compose", terminal.environ)
        name = example_services.NAMES[example]
        database = Database(name, servers.conninfo(name), servers)
        bill_twenty_orders(ExampleService(folder, database), example, run.text)
