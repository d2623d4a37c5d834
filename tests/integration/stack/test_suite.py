"""The suite itself: it does not depend on the caller's shell, and it forgives no failure."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import psycopg
import pytest

from fixtures.stack import Stack
from fixtures.tools import REQUIRED_TOOLS
from support.environment import DOWNLOADS, ROOT

SAMPLE = (
    "tests/integration/stack/test_suite.py::test_tests_do_not_inherit_the_shell_environment",
    "tests/integration/stack/test_databases.py::test_a_test_gets_an_empty_database_of_its_own",
    "tests/integration/servers/test_crash_traces.py::test_watch_prints_a_stack_trace_on_a_segfault",
    "tests/unit/pipeline/test_secret_options.py",
)
FAILS_ONCE = """
import pathlib, pytest
from support import waiting

def first_attempt(name):
    mark = pathlib.Path(__file__).with_name(name)
    first = not mark.exists()
    mark.touch()
    return first

def test_wrong_ids():
    assert not first_attempt("compared"), "an event is lost"

def test_event_never_arrives(monkeypatch):
    monkeypatch.setattr(waiting, "PATIENCE_SECONDS", 0)
    lost = first_attempt("waited")
    waiting.until(lambda: not lost)

@pytest.mark.slow
def test_slow(): ...

@pytest.mark.slow
@pytest.mark.core
def test_core(): ...

@pytest.mark.postgres
def test_with_a_server(): ...

def test_skipped():
    pytest.skip("nothing to try it with")
"""
NEEDS_PROMTOOL = """
import pytest

@pytest.mark.needs("promtool")
def test_with_promtool(): ...

def test_without_it(): ...
"""
HANGS = """
import signal, threading, pytest

def test_sleeps():
    threading.Event().wait()

def test_blocks_outside_python():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    threading.Event().wait()

@pytest.fixture
def hanging_teardown():
    yield
    threading.Event().wait()

def test_fails_and_hangs_afterwards(hanging_teardown):
    assert False

def test_passes(): ...
"""


def run_pytest(*arguments: str, environ: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
    caller = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", "-q", *arguments]
    return subprocess.run(command, cwd=ROOT, env={**caller, **environ}, capture_output=True, text=True)


def test_tests_do_not_inherit_the_shell_environment() -> None:
    assert {name for name, value in os.environ.items() if "hostile" in value} <= {DOWNLOADS}
    assert str(ROOT / ".venv") not in os.environ["PATH"]
    assert not Path("~/.pgpass").expanduser().exists()
    assert time.tzname == ("UTC", "UTC")
    with pytest.raises(psycopg.OperationalError, match="No such file"):
        psycopg.connect()


@pytest.mark.slow
def test_selected_tests_of_this_suite_pass_despite_misleading_environment_variables(
    stack: Stack, tmp_path: Path
) -> None:
    (tmp_path / ".pgpass").write_text("*:*:*:*:hostile\n")
    with socket.create_server(("127.0.0.1", 0)) as decoy:
        port = decoy.getsockname()[1]
        proxies = ("http_proxy", "HTTP_PROXY", "https_proxy", "ALL_PROXY")
        shell = {
            "OUTBOX_TEST_STACK": stack.name,
            "HOME": str(tmp_path),
            "PATH": f"{ROOT / '.venv/bin'}:{os.environ['PATH']}",
            "VIRTUAL_ENV": str(ROOT / ".venv"),
            "TZ": "Pacific/Chatham",
            "LC_ALL": "C",
            "FORCE_COLOR": "hostile",
            "COLUMNS": "20",
            "PGHOST": "127.0.0.1",
            "PGPORT": str(port),
            "PGOPTIONS": "-c search_path=hostile -c default_transaction_read_only=on",
            "PGSSLMODE": "verify-full",
            "OUTBOX_FILE": "hostile.yaml",
            "OUTBOX_STACK": "hostile",
            "OUTBOX_KAFKA_BOOTSTRAP": f"127.0.0.1:{port}",
            "OUTBOX_CONNECT_URL": f"http://127.0.0.1:{port}/hostile",
            **dict.fromkeys(proxies, f"http://hostile@127.0.0.1:{port}"),
        }
        done = run_pytest(*SAMPLE, environ=shell)
        assert done.returncode == 0, done.stdout[-3000:]
        decoy.setblocking(False)
        with pytest.raises(BlockingIOError):
            decoy.accept()


def test_a_test_that_fails_once_is_not_retried(tmp_path: Path) -> None:
    (tmp_path / "test_once.py").write_text(FAILS_ONCE)
    options = ("-c", "pyproject.toml", "-p", "fixtures.tiers", "--tier=quick", "--numprocesses=1")
    done = run_pytest(*options, str(tmp_path), environ={})
    assert done.returncode == 1
    assert "skipped: nothing to try it with (1)\nnot run: 2 slow tests (make test-slow)" in done.stdout
    assert done.stdout.splitlines()[-1].startswith("2 failed, 1 passed, 1 skipped")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("installed", "required", "result"),
    [
        (False, "", "1 passed, 1 skipped"),
        (False, "chromium", "1 passed, 1 skipped"),
        (False, "chromium promtool", "1 passed, 1 error"),
        (True, "chromium promtool", "2 passed"),
    ],
)
def test_a_missing_tool_is_a_failure_only_if_ci_requires_it(
    tmp_path: Path, installed: bool, required: str, result: str
) -> None:
    (tmp_path / "test_tool.py").write_text(NEEDS_PROMTOOL)
    if installed:
        (tmp_path / "promtool").touch(mode=0o755)

    environ = {"PATH": str(tmp_path), REQUIRED_TOOLS: required}
    done = run_pytest("-c", "pyproject.toml", "-p", "fixtures.tools", str(tmp_path), environ=environ)

    assert done.stdout.splitlines()[-1].startswith(f"{result} in ")
    assert ("promtool is missing: install the package prometheus" in done.stdout) is not installed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "worker_survives"),
    [
        ("test_sleeps", True),
        ("test_blocks_outside_python", False),
        ("test_fails_and_hangs_afterwards", False),
    ],
)
def test_a_hanging_test_times_out_and_is_listed_as_failed(
    tmp_path: Path, name: str, worker_survives: bool
) -> None:
    (tmp_path / "test_hangs.py").write_text(HANGS)
    options = ("-c", "pyproject.toml", "-p", "fixtures.hanging_tests", "--timeout=5")
    workers = ("--numprocesses=1", "--max-worker-restart=0")

    done = run_pytest(*options, *workers, "-k", f"{name} or test_passes", str(tmp_path), environ={})

    assert done.returncode == 1
    assert re.search(rf"^FAILED \S*::{name}", done.stdout, re.M)
    assert ("1 passed" in done.stdout) is worker_survives
    assert ("test_hangs.py" in done.stderr) is not worker_survives, "the stacks of a terminated worker"
