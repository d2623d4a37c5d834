"""Which servers a test is marked with: from its fixtures, or by the test itself."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from fixtures.server_markers import SERVERS, marked_servers, servers_of
from support.collected_tests import collect

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
WITHOUT_SERVERS = ("tests/unit/", "tests/architecture/")
# Modules that start stacks of their own: by fixtures.stack.run, scripts/stack or scripts/demo.
STARTS = ("import run,", ", run,", '"scripts/stack"', '"scripts/demo"', "SCRIPT,", '"compose-test"')
SERVER_MARKERS = {"postgres", "kafka", "connect", "rabbitmq", "stack"}

Collected = dict[str, tuple[set[str], set[str]]]  # name of a test -> its markers, its fixtures


@pytest.fixture(scope="module")
def collected() -> Collected:
    """Collect all tests that may start servers, in a process of its own."""
    folders = ("acceptance", "conformance", "integration", "scenarios")
    tests = collect(*(f"tests/{folder}" for folder in folders))
    return {name: (test.markers & SERVER_MARKERS, test.fixtures) for name, test in tests.items()}


@pytest.mark.parametrize(
    ("fixtures", "servers"),
    [
        ((), ()),
        (("tmp_path", "capsys"), ()),
        (("database", "postgres"), ("postgres",)),
        (("bench", "broker", "postgres"), ("postgres", "kafka")),
        (("stack",), SERVERS),
    ],
)
def test_servers_that_a_test_needs_are_derived_from_its_pytest_fixtures(
    fixtures: tuple[str, ...], servers: tuple[str, ...]
) -> None:
    assert servers_of(fixtures) == frozenset(servers)


def test_every_test_has_a_pytest_marker_for_each_server_that_its_fixtures_start(
    collected: Collected,
) -> None:
    missing = {
        name: sorted(servers_of(fixtures) - markers)
        for name, (markers, fixtures) in collected.items()
        if not servers_of(fixtures) <= markers or (markers and "stack" not in markers)
    }
    assert missing == {}


def test_modules_that_start_their_own_servers_declare_them_with_pytest_markers(
    collected: Collected,
) -> None:
    marked = {name.split("::")[0] for name, (markers, _) in collected.items() if markers}
    modules = {name.split("::")[0] for name in collected}
    texts = {module: (ROOT / module).read_text("utf-8") for module in modules}
    starting = {module for module, text in texts.items() if any(sign in text for sign in STARTS)}
    assert len(starting) >= 7
    assert starting - marked == set()


def test_unit_and_architecture_tests_have_no_server_marker(request: pytest.FixtureRequest) -> None:
    tests = [item for item in request.session.items if item.nodeid.startswith(WITHOUT_SERVERS)]
    assert request.node in tests
    assert [item.nodeid for item in tests if marked_servers(item)] == []


def test_tests_marked_for_postgres_but_not_for_a_broker_start_only_postgres(collected: Collected) -> None:
    selected = [
        fixtures
        for markers, fixtures in collected.values()
        if "postgres" in markers and not markers & {"kafka", "rabbitmq"}
    ]
    assert len(selected) > 100
    assert set().union(*map(servers_of, selected)) == {"postgres"}


def test_a_test_fails_if_it_starts_a_server_without_the_matching_pytest_marker(tmp_path: Path) -> None:
    test = tmp_path / "test_unmarked.py"
    test.write_text(
        "import pytest\n"
        "from fixtures.stack import run\n"
        "@pytest.mark.postgres\n"
        "def test_kafka():\n"
        "    run('never-started', 'up', 'postgres', 'kafka')\n"
    )
    command = [sys.executable, "-m", "pytest", "-q", "-c", "pyproject.toml", "--rootdir", ".", str(test)]
    plugins = ["-p", "fixtures.server_markers"]
    done = subprocess.run([*command, *plugins], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "test_kafka starts kafka and has no marker for it" in done.stdout
