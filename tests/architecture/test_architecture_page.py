"""The page on the architecture names packages and files that exist, and leaves no package out."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "ARCHITECTURE.md").read_text("utf-8")
PACKAGES = ("pipeline/outbox_pipeline/", "consumers/outbox_consumers/")


def rows(heading: str) -> list[tuple[str, str]]:
    """The two cells of each row of the table below a heading or with this head."""
    table = GUIDE.partition(heading)[2].partition("|---|---|\n")[2].partition("\n\n")[0]
    return [(cells[1].strip(), cells[2].strip()) for cells in (row.split("|") for row in table.splitlines())]


def paths(cell: str) -> list[str]:
    return re.findall(r"`([^`]+)`", cell)


CHANGES = rows("## To change X, go to Y")


def test_map_leads_to_places_that_exist() -> None:
    places = [paths(place) for _, place in CHANGES]
    assert places
    assert all(places)
    assert [path for place in places for path in place if not (ROOT / path).exists()] == []


def test_the_way_of_an_event_passes_through_modules_that_exist() -> None:
    modules = re.findall(r"`(outbox_(\w+)/[^`]*)`", GUIDE)
    assert modules
    assert [module for module, folder in modules if not (ROOT / folder / module).exists()] == []


@pytest.mark.parametrize("package", PACKAGES)
def test_every_subpackage_is_described(package: str) -> None:
    named = {name for cell, _ in rows(f"| in `{package}` |") for name in paths(cell)}
    assert [name for name in named if not (ROOT / package / name).exists()] == []
    subpackages = {f"{folder.parent.name}/" for folder in (ROOT / package).glob("*/__init__.py")} - {"sql/"}
    assert subpackages - named == set()
