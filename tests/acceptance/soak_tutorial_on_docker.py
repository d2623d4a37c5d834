"""The tutorial as it is written, on the servers of `outboxctl init --compose`."""

from __future__ import annotations

from pathlib import Path

import pytest

from support import pages
from support.compose_servers import terminal_with_docker

pytestmark = pytest.mark.slow


@pytest.mark.timeout(1800)
def test_tutorial_works_as_written_on_docker_compose(tmp_path: Path) -> None:
    with terminal_with_docker(tmp_path / "outbox-tutorial") as reader:
        reader.environ["PWD"] = str(tmp_path)  # the tutorial creates its folder
        reader.follow(pages.read("tutorial"))
