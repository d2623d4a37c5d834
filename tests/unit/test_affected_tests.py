"""Which files a change can affect."""

from __future__ import annotations

import pytest

from affected_tests import affected

SOURCES = {
    "pipeline/pkg/__init__.py": "",
    "pipeline/pkg/low.py": "",
    "pipeline/pkg/high.py": "def late():\n    from pkg import (\n        low as other,\n    )\n",
    "tests/unit/test_high.py": "from pkg.high import late",
    "tests/unit/test_low.py": "import pkg.low",
    "tests/unit/test_command.py": "from outbox_pipeline import cli",
}


@pytest.mark.parametrize(
    ("changed", "tests"),
    [
        ("pkg/high", {"high"}),
        ("pkg/low", {"high", "low"}),
        ("pkg/__init__", {"high", "low"}),
        ("outbox_pipeline/cli/events", {"command"}),
    ],
)
def test_selection_of_affected_tests_follows_indirect_imports_of_a_changed_module(
    changed: str, tests: set[str]
) -> None:
    found = affected(SOURCES, [f"pipeline/{changed}.py"])
    assert {path for path in found if path.startswith("tests/")} == {
        f"tests/unit/test_{one}.py" for one in tests
    }
