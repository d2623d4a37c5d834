"""What is loaded when, and what the wheel holds: promises to the processes we are imported into."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from outbox_pipeline.cli import COMMANDS

ROOT = Path(__file__).parents[2]


def loaded_by(statement: str) -> set[str]:
    """Import something in a fresh interpreter and say which top-level modules it loaded."""
    code = f"import sys; before = set(sys.modules); {statement}; print(*(set(sys.modules) - before))"
    run = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    return {name.partition(".")[0] for name in run.stdout.split()}


def test_importing_the_outbox_writer_loads_no_heavy_dependency_except_psycopg() -> None:
    heavy = {
        "requests",
        "yaml",
        "click",
        "rich",
        "confluent_kafka",
        "urllib3",
        "prometheus_client",
        "asyncio.runners",
        *("opentelemetry", "sqlalchemy", "django", "asyncpg", "psycopg2", "pydantic", "msgspec"),
    }
    loaded = loaded_by("from outbox_pipeline import outbox")
    assert loaded & heavy == set()
    assert "psycopg" in loaded


def test_importing_the_consumer_package_loads_no_pipeline_package_orm_or_cli_library() -> None:
    loaded = loaded_by("from outbox_consumers import *")
    assert loaded & {"django", "sqlalchemy", "outbox_pipeline", "requests", "yaml", "click", "rich"} == set()


def test_importing_the_pytest_plugin_loads_no_third_party_modules() -> None:
    loaded = loaded_by("import pytest; before = set(sys.modules); import outbox_consumers.pytest_plugin")
    assert loaded - set(sys.stdlib_module_names) == {"outbox_consumers"}


def test_importing_consumers_or_the_webhooks_cli_does_not_load_aiohttp() -> None:
    statement = "from outbox_consumers import *; assert 'outbox_consumers.webhooks' not in sys.modules"
    assert "aiohttp" not in loaded_by(f"{statement}; import outbox_pipeline.cli.consumers.webhooks")


def test_cli_help_does_not_import_heavy_dependencies() -> None:
    loaded = loaded_by("from outbox_pipeline.cli import cli; cli.main(['--help'], standalone_mode=False)")
    assert loaded & {"psycopg", "requests", "yaml", "rich", "confluent_kafka"} == set()


PROVISIONING = {"requests", "yaml"}
WATCHING, METRICS = {"rich"}, {"prometheus_client"}
# By module of `cli`, the heavy libraries that it loads besides psycopg and confluent-kafka.
LIBRARIES = {
    **dict.fromkeys(("about", "alerts", "consumers.dead_letters", "definition_file", "events"), frozenset()),
    **dict.fromkeys(
        (
            "consumers.consume",
            "consumers.deployment",
            "consumers.inbox",
            "consumers.rewind",
            "consumers.webhooks",
        ),
        METRICS,
    ),
    **dict.fromkeys(("adopt", "provision", "retained_rows"), PROVISIONING),
    **dict.fromkeys(("audit", "cutover", "recovery", "relay", "trace"), PROVISIONING | METRICS),
    **dict.fromkeys(("checks", "connectors", "status"), PROVISIONING | WATCHING),
    "watch": PROVISIONING | WATCHING | METRICS,
}


@pytest.mark.parametrize("module", sorted({target.partition(":")[0] for target, _ in COMMANDS.values()}))
def test_a_command_loads_only_the_libraries_listed_for_it(module: str) -> None:
    heavy = {*PROVISIONING, *WATCHING, *METRICS, "aiohttp", "pika", "sqlalchemy", "django"}
    assert loaded_by(f"import outbox_pipeline.cli.{module}") & heavy == LIBRARIES[module]


@pytest.mark.slow
def test_wheel_installs_exactly_three_packages(tmp_path: Path) -> None:
    """A fourth top level would land in the import path of everybody who installs us."""
    command = [
        sys.executable,
        "-m",
        "pip",
        "wheel",
        "--quiet",
        "--no-deps",
        "--no-build-isolation",
        "--wheel-dir",
        str(tmp_path),
        str(ROOT),
    ]
    subprocess.run(command, check=True, capture_output=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        names = wheel.namelist()
    top = {name.partition("/")[0] for name in names if ".dist-info/" not in name}
    assert top == {"outbox_connectors", "outbox_pipeline", "outbox_consumers"}
    for package in top:
        assert f"{package}/py.typed" in names
    assert any(name.endswith(".sql") for name in names)
    assert "outbox_connectors/connector/event_router.yaml" in names


def test_version_and_changelog_agree() -> None:
    from importlib.metadata import version

    headings = [
        line for line in (ROOT / "CHANGELOG.md").read_text("utf-8").splitlines() if line.startswith("## ")
    ]
    assert version("outbox-pipeline") in headings[0]
