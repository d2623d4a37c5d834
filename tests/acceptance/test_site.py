"""The site builds without a warning, and a browser needs no network to show it."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from support.pages import ROOT

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def built_site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    build = subprocess.run([ROOT / "scripts/docs", folder], capture_output=True, text=True, check=False)
    assert build.returncode == 0, build.stderr
    return folder


def test_nothing_is_loaded_from_another_host(built_site: Path) -> None:
    remote = re.compile(r"""(src=|<link [^>]*href=|url\(|@import )["']?(https?:)?//""")
    files = [path for path in built_site.rglob("*") if path.suffix in (".html", ".css", ".svg")]
    assert [path.name for path in files if remote.search(path.read_text("utf-8"))] == []


@pytest.mark.parametrize(
    ("page", "content"),
    [
        ("reference/command-line", "Usage: outboxctl connectors offsets set"),
        ("reference/api", 'id="outbox_consumers.Consumer.handler"'),
        ("reference/definition", "postgres.connector.sslmode"),
        ("reference/verdicts", "PostgreSQL has invalidated the slot."),
        ("reference/alerts", "Nothing has been delivered for five minutes."),
        ("how-to/relay", '<span class="caption-text">When something is wrong'),
    ],
)
def test_generated_content(built_site: Path, page: str, content: str) -> None:
    assert content in (built_site / f"{page}.html").read_text("utf-8")
