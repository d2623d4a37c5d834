"""Each test runs in exactly one lane."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from test_lanes.lanes import Lane
from test_lanes.plan import PATHS, planned

ROOT = Path(__file__).parents[3]


def runs(lane: Lane, file: Path) -> bool:
    def within(paths: Iterable[str]) -> bool:
        return any(file.is_relative_to(ROOT / path) for path in paths)

    ignored = [word.removeprefix("--ignore=") for word in lane.arguments if word.startswith("--")]
    return within(word for word in lane.arguments if not word.startswith("--")) and not within(ignored)


def test_every_test_file_is_in_exactly_one_lane() -> None:
    lanes = planned()
    for file in (ROOT / "tests").rglob("test_*.py"):
        assert sum(runs(lane, file) for lane in lanes) == 1, file


def test_lanes_name_only_paths_that_exist() -> None:
    assert [path for paths in PATHS.values() for path in paths if not (ROOT / "tests" / path).exists()] == []
