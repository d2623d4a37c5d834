"""The site builds without a warning, and a browser needs no network to show it."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from support.pages import ROOT, read

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def built_site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    build = subprocess.run([ROOT / "scripts/docs", folder], capture_output=True, text=True, check=False)
    assert build.returncode == 0, build.stderr
    return folder


def test_documentation_site_loads_no_resources_from_other_hosts(built_site: Path) -> None:
    remote = re.compile(r"""(src=|<link [^>]*href=|url\(|@import )["']?(https?:)?//""")
    files = [path for path in built_site.rglob("*") if path.suffix in (".html", ".css", ".svg")]
    assert [path.name for path in files if remote.search(path.read_text("utf-8"))] == []


@pytest.mark.parametrize(
    ("page", "content"),
    [
        ("reference/command-line", "Usage: outboxctl connectors offsets set"),
        ("reference/api", 'id="consumer-handler"'),
        ("reference/definition", "postgres.connector.sslmode"),
        ("reference/verdicts", "PostgreSQL has invalidated the slot."),
        ("reference/verdicts", 'href="../runbooks/verdicts/slot_lost.html"'),
        ("reference/alerts", "The watch or the relay reports a critical finding."),
        ("how-to/deploy/relay", '<span class="caption-text">Operate'),
    ],
)
def test_documentation_site_includes_the_generated_reference_content(
    built_site: Path, page: str, content: str
) -> None:
    assert content in (built_site / f"{page}.html").read_text("utf-8")


def signature_of(built_site: Path, name: str) -> str:
    page = (built_site / "reference/api.html").read_text("utf-8")
    markup = page.split(f'<span class="pre">{name}</span></code><a class="headerlink"')[1]
    return " ".join(re.sub(r"<[^>]*>", "", markup.split("<pre>")[1].split("</pre>")[0]).split())


@pytest.mark.parametrize("name", ["add", "add_async", "event"])
def test_api_reference_shows_aggregate_type_and_id_as_required_parameters(
    built_site: Path, name: str
) -> None:
    signature = signature_of(built_site, name)
    assert re.search(r"aggregate_type: str, aggregate_id: str \| int \| UUID,", signature), signature


def test_api_reference_marks_coroutine_functions_as_async(built_site: Path) -> None:
    names = re.findall(r"^#+ `([\w.]+_async)`", read("reference/api"), re.M)
    assert {"claim_async", "DurableInbox.put_async"} <= set(names)
    assert [name for name in names if not re.match("async (?!async)", signature_of(built_site, name))] == []
    assert not signature_of(built_site, "add").startswith("async")
