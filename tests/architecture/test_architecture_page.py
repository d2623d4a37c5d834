"""The page on the architecture is short, mentions only what exists, and leaves no package out."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "ARCHITECTURE.md").read_text("utf-8")
PACKAGES = ("connectors/outbox_connectors/", "pipeline/outbox_pipeline/", "consumers/outbox_consumers/")


def test_architecture_page_stays_under_its_size_limit() -> None:
    """Put details into the docstring of the package that they concern."""
    assert len(GUIDE.encode()) < 17_500


def test_paths_mentioned_on_the_architecture_page_exist() -> None:
    prose = "\n".join(line for line in GUIDE.splitlines() if not line.startswith("|"))
    paths = re.findall(r"`(\w+/[^`]*)`", prose)
    assert paths

    def in_repository(path: str) -> Path:
        package = re.match(r"outbox_(\w+)/", path)
        return ROOT / package[1] / path if package else ROOT / path

    assert [path for path in paths if not in_repository(path).exists()] == []


def test_architecture_page_table_refers_only_to_existing_files_and_functions() -> None:
    table = GUIDE.partition("| mode |")[2].partition("\n\n")[0]
    package = ROOT / "pipeline/outbox_pipeline"
    paths = re.findall(r"`(\w+/[^`]*)`", table)
    assert paths
    assert [path for path in paths if not (package / path).exists()] == []

    for name, path in re.findall(r"`(\w+)` in `([^`]+)`", table):
        assert f"def {name}(" in (package / path).read_text("utf-8")


def test_constants_mentioned_on_the_architecture_page_exist_in_the_code() -> None:
    code = "".join(file.read_text("utf-8") for package in PACKAGES for file in (ROOT / package).rglob("*.py"))
    constants = re.findall(r"`([A-Z_]{4,})`", GUIDE)
    assert constants
    assert [name for name in constants if not re.search(rf"^{name}\b", code, re.MULTILINE)] == []


@pytest.mark.parametrize("package", PACKAGES)
def test_architecture_page_describes_every_subpackage(package: str) -> None:
    table = GUIDE.partition(f"| in `{package}` |")[2].partition("|---|---|\n")[2].partition("\n\n")[0]
    named = {name for row in table.splitlines() for name in re.findall(r"`([^`]+)`", row.split("|")[1])}
    assert [name for name in named if not (ROOT / package / name).exists()] == []

    subpackages = {f"{file.parent.name}/" for file in (ROOT / package).glob("*/__init__.py")}
    assert subpackages - named == set()
