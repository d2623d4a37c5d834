"""From an empty folder to the first effect: on Docker as the pages say, and on the tests' own servers."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest

from fixtures.stack import Database, Stack
from support import pages
from support.compose_servers import terminal_with_docker
from support.environment import for_downloads
from support.example_services import ExampleService
from support.pages import ROOT

PROGRAM = (ROOT / "examples" / "first_event.py").read_text("utf-8")
MARK = "tested by tests/acceptance/test_quick_start.py"
START = ["outboxctl init shop --compose", "docker compose up --wait", "outboxctl apply"]
SEND = """outboxctl send customer 7 CustomerJoined '{"plan": "free"}'"""
TAIL = "outboxctl tail --from-beginning --max 1"
RUN = "python first_event.py"
# It may warn that the consumer has ended, but must not be critical.
STATUS = "outboxctl status || [ $? = 4 ]"
LOGIN = "host=127.0.0.1 port=17432 dbname=shop user=postgres passfile=.outbox/pgpass"


def commands_of(page: str) -> list[str]:
    blocks = pages.blocks((ROOT / page).read_text("utf-8"))
    marked = (block for block in blocks if block.language == "sh" and block.mark == MARK)
    return [command.partition("#")[0].strip() for block in marked for command in block.commands()]


@pytest.mark.parametrize(
    ("page", "commands"), [("README.md", [*START, SEND, TAIL, RUN]), ("docs/quick-start.md", [*START, RUN])]
)
def test_readme_and_quick_start_show_the_commands_and_program_that_are_tested(
    page: str, commands: list[str]
) -> None:
    assert commands_of(page)[: len(commands)] == commands
    assert f"```python\n{PROGRAM}```" in (ROOT / page).read_text("utf-8")
    assert PROGRAM.count("\n") <= 26


def install_wheel(venv: Path) -> None:
    """Make a virtual environment with the wheel and its dependencies alone."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    build = [sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={venv}"]
    subprocess.run(build, cwd=ROOT, check=True)
    (wheel,) = venv.glob("*.whl")
    pip = [sys.executable, "-m", "pip", "--python", str(venv / "bin" / "python")]
    install = ["install", "--quiet", "--no-compile", "--constraint=constraints.txt", f"{wheel}[binary]"]
    subprocess.run([*pip, *install], cwd=ROOT, env=for_downloads(), check=True)


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.kafka
@pytest.mark.connect
@pytest.mark.docker
@pytest.mark.timeout(900)
def test_quick_start_works_on_docker_with_only_the_wheel_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "quick-start"
    folder.mkdir()
    monkeypatch.chdir(folder)
    *_, clean_up = commands = commands_of("docs/quick-start.md")
    with terminal_with_docker(folder) as terminal:
        install_wheel(tmp_path / "venv")
        terminal.environ["PATH"] = f"{tmp_path / 'venv' / 'bin'}{os.pathsep}{os.environ['PATH']}"
        for command in (*START, STATUS, SEND):
            terminal.run(command)
        assert "CustomerJoined" in terminal.run(TAIL)
        (folder / "first_event.py").write_text(PROGRAM, "utf-8")
        assert terminal.run(RUN) == "invoice for order 1: 99\n"
        for command in commands[4:-1]:
            terminal.run(command)

        terminal.run("docker compose down")
        terminal.run("docker compose up --wait")
        assert terminal.run(RUN) == "invoice for order 2: 99\n"
        with psycopg.connect(LOGIN) as conn:
            assert conn.execute("SELECT * FROM invoice ORDER BY 1").fetchall() == [(1, 99), (2, 99)]
        terminal.run("outboxctl plan")
        terminal.run(STATUS)
        terminal.run(clean_up)

        # The new servers repeat the WAL positions that `status` has left in the same home folder.
        for command in (*START[1:], STATUS, STATUS):
            terminal.run(command)
        assert terminal.run(RUN) == "invoice for order 1: 99\n"
        terminal.run(STATUS)


@pytest.mark.slow
def test_quick_start_program_creates_invoices_on_the_local_test_servers(
    stack: Stack, new_database: Callable[[Stack], Database], tmp_path: Path
) -> None:
    """Needs no Docker. The environment and other names in the program lead to other servers."""
    database = new_database(stack)
    service = ExampleService(tmp_path, database)
    program = PROGRAM.replace(LOGIN, f"dbname={database.name}").replace("127.0.0.1:17092", stack.kafka)
    program = program.replace("shop.event", f"{database.name}.event").replace(
        '"billing"', repr(database.name)
    )
    (tmp_path / "first_event.py").write_text(program, "utf-8")
    outboxctl = "env OUTBOX_PG_ADMIN=user=postgres outboxctl"
    service.run(f"{outboxctl} init {database.name} --compose")
    try:
        service.run(f"{outboxctl} apply --no-wait")
        service.run(SEND.replace("outboxctl", outboxctl))
        assert "CustomerJoined" in service.run(TAIL.replace("outboxctl", outboxctl))
        assert [service.run(RUN) for _ in range(2)] == [f"invoice for order {n}: 99\n" for n in (1, 2)]
    finally:
        service.run(f"{outboxctl} destroy --yes --data")
    with database.connect() as conn:
        assert conn.execute("SELECT * FROM invoice ORDER BY 1").fetchall() == [(1, 99), (2, 99)]
