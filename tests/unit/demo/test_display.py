"""The demo's progress takes one line of a terminal, and none of a log."""

from __future__ import annotations

from io import StringIO

import pytest

from demo_run.display import Display


class Terminal(StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("kind", [Terminal, StringIO])
def test_demo_progress_updates_do_not_add_output_lines(kind: type[StringIO]) -> None:
    stream = kind()
    display = Display(stream)
    display.show_progress("written 1")
    display.show_progress("written 2")
    display.show_stage("done")

    assert stream.getvalue().count("\n") == 1
    assert ("written 2" in stream.getvalue()) == stream.isatty()
