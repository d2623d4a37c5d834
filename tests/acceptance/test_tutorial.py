"""The tutorial, followed from top to bottom in an empty folder.

A local stack stands in for Docker's servers; soak_tutorial_on_docker.py follows the page without that change.
The long form repeats it on each Python with nothing but the wheel installed, and continues with the guides
that change the tutorial's pipeline.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from fixtures.stack import run, running_stack
from support import pages
from support.environment import for_downloads
from support.reader_terminal import ReaderTerminal
from support.run_length import LONG, sized

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect]

STACK = "test-tutorial"
_, _, _, *STEPS, _, _ = pages.read("tutorial").split("\n## ")  # between starting and removing the servers


def pythons() -> list[str]:
    return subprocess.check_output([pages.ROOT / "scripts/try-pythons", "--list"], text=True).splitlines()


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[ReaderTerminal]:
    run(STACK, "reset")
    yield ReaderTerminal(tmp_path)
    run(STACK, "reset")


@pytest.mark.timeout(sized(900, 1800))
@pytest.mark.parametrize("python", ["clone", *(pythons() if LONG else ())], ids=lambda path: Path(path).name)
def test_tutorial_works_as_written_in_an_empty_folder(reader: ReaderTerminal, python: str) -> None:
    start_servers(reader)
    if python != "clone":
        install_wheel(reader, python)
    reader.run("outboxctl init shop")
    for step in STEPS:
        reader.follow(step)
    if LONG and python == "clone":
        follow_guides(reader)


def start_servers(reader: ReaderTerminal) -> None:
    """Leave the reader in an empty folder, with servers as the tutorial's first step makes them."""
    reader.run(f'export OUTBOX_STACK={STACK} CLONE="$PWD"')
    reader.run("scripts/stack up")
    reader.run('eval "$(scripts/stack env)"')
    reader.run("mkdir ~/outbox-tutorial && cd ~/outbox-tutorial")
    with psycopg.connect(running_stack(STACK).conninfo(), autocommit=True) as conn:
        conn.execute("DROP DATABASE billing")


def install_wheel(reader: ReaderTerminal, python: str) -> None:
    reader.run('python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir ~/dist "$CLONE"')
    reader.run(f"'{python}' -m venv ~/venv && . ~/venv/bin/activate && unset PYTHONPATH")
    before = reader.environ
    reader.environ = for_downloads() | {name: before[name] for name in ("PATH", "PWD", "CLONE")}
    reader.run('pip install --quiet --constraint "$CLONE/constraints.txt" "$(echo ~/dist/*.whl)[binary]"')
    reader.environ = before
    reader.run('test "$(command -v outboxctl)" = ~/venv/bin/outboxctl')


def follow_guides(reader: ReaderTerminal) -> None:
    stack = running_stack(STACK)
    reader.follow(pages.read("how-to/write/add-a-topic"))
    reader.follow(pages.read("how-to/change/change-partitions"))

    before, after = pages.read("how-to/change/upgrade-debezium").split("## 2.")
    reader.follow(before)
    stack.stop("connect")
    reader.run("python shop.py 4 10")
    stack.start("connect")
    reader.follow(after)

    before, after = pages.read("how-to/change/move-a-database").split("## 3.")
    reader.follow(before)
    with psycopg.connect(stack.conninfo(), autocommit=True) as conn:
        conn.execute("CREATE DATABASE shop_new TEMPLATE shop")
        ((file,),) = conn.execute("SHOW hba_file")
        Path(file).write_text(Path(file).read_text().replace("host shop shop_cdc", "host shop_new shop_cdc"))
        conn.execute("SELECT pg_reload_conf()")
    reader.follow(after)
    reader.run("outboxctl send order 4 OrderPaid '{}'")
    reader.run("outboxctl consume billing:app  # Ctrl-C", "order 4 is paid")
    assert reader.run("python invoices.py") == "[('1', 99, 'paid'), ('3', 25, 'open'), ('4', 10, 'paid')]\n"
