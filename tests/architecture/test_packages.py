"""What the source archive and the wheel hold, and what they say of themselves."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
from email import message_from_bytes
from pathlib import Path
from zipfile import ZipFile

import pytest

from outbox_consumers.handlers.versions import SUPPORTED
from supply_chain.package_links import description
from support.pages import ROOT, SITE, references_in

REPOSITORY = "https://example.org/owner/name"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]


def build(target: str, source: Path, into: Path, **variables: str) -> Path:
    command = [sys.executable, "-m", "hatchling", "build", f"--target={target}", f"--directory={into}"]
    subprocess.run(command, cwd=source, env=os.environ | variables, check=True, capture_output=True)
    (built,) = into.iterdir()
    return built


def files_of_git() -> set[str]:
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(listing, cwd=ROOT, text=True).splitlines()
    return {name for name in names if (ROOT / name).exists()}


@pytest.fixture(scope="module")
def source_archive(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("sdist", ROOT, tmp_path_factory.mktemp("sdist"), OUTBOX_REPOSITORY_URL=REPOSITORY)


@pytest.fixture(scope="module")
def wheel(source_archive: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Built from the archive alone, as pip does."""
    unpacked = tmp_path_factory.mktemp("unpacked")
    subprocess.run(["tar", "-xf", source_archive, "--strip-components=1"], cwd=unpacked, check=True)
    return build("wheel", unpacked, tmp_path_factory.mktemp("wheel"))


@pytest.mark.slow
def test_source_archive_contains_all_tracked_files_except_ci_configuration(source_archive: Path) -> None:
    with tarfile.open(source_archive) as archive:
        archived = {name.partition("/")[2] for name in archive.getnames()}
    hosting = (".ci/", ".github/", ".gitattributes")
    assert archived - {"PKG-INFO"} == {name for name in files_of_git() if not name.startswith(hosting)}


@pytest.mark.slow
def test_the_wheel_has_every_file_of_the_three_packages(wheel: Path) -> None:
    with ZipFile(wheel) as archive:
        packed = {name for name in archive.namelist() if ".dist-info/" not in name}
    sources = (re.fullmatch(r"(\w+)/(outbox_\1/.+)", name) for name in files_of_git())
    documentation = {f"outbox_pipeline/{page.relative_to(ROOT)}" for page in SITE}
    assert packed == {source[2] for source in sources if source} | documentation


@pytest.mark.slow
def test_runbook_command_of_an_installed_wheel_prints_every_page_that_the_code_cites(
    wheel: Path, tmp_path: Path
) -> None:
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index", "--no-compile"]
    subprocess.run([*pip, f"--target={tmp_path}", wheel], check=True, capture_output=True)
    references = references_in(
        *(tmp_path / f"outbox_{name}" for name in ("connectors", "consumers", "pipeline"))
    )
    assert len(references) > 20

    # Python does not read .pth files in PYTHONPATH, so with -S it finds the dependencies but not the clone.
    environ = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), sysconfig.get_path("purelib")])}
    program = (
        "import sys; from outbox_pipeline import cli; "
        "sys.exit(max(cli.run(['runbook', page], cli.Interruption()) for page in sys.argv[1:]))"
    )
    command = [sys.executable, "-S", "-c", program, *references]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert "\n## A row that stops the connector\n" in done.stdout


@pytest.mark.slow
def test_every_link_on_pypi_leads_to_a_file_of_the_release(wheel: Path) -> None:
    with ZipFile(wheel) as archive:
        metadata = archive.read(f"outbox_pipeline-{PROJECT['version']}.dist-info/METADATA")
    assert f"Source, {REPOSITORY}" in message_from_bytes(metadata).get_all("Project-URL", [])
    targets = re.findall(r'(?:\]\(|src="|href="|srcset="|^\[.+\]: )([^)"\s]+)', metadata.decode(), re.M)
    assert [target for target in targets if not target.startswith(("https://", "#"))] == []
    paths = re.findall(rf'{REPOSITORY}/(?:blob|raw)/v{PROJECT["version"]}/([^)"#\s]+)', metadata.decode())
    assert len(paths) > 5
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_relative_links_in_the_pypi_description_become_text_without_a_repository_url() -> None:
    code = "```python\nhandlers[name](event)\n```\n"
    readme = f'[a](docs/a.md#b) [c](https://c.org) ![d](d.png)<img src="e.png" alt="e">\n{code}'
    assert description(readme, None, "v1") == f"a [c](https://c.org) \n{code}"


def test_pypi_description_tells_users_to_install_from_pypi() -> None:
    page = description((ROOT / "README.md").read_text("utf-8"), REPOSITORY, "v1")
    assert "from a clone" not in page
    assert re.findall(r"pip install (\S+)", page) == ['"outbox-pipeline[binary]"']


def test_pypi_classifiers_list_the_tested_django_versions() -> None:
    for end in SUPPORTED["Django"]:
        assert f"Framework :: Django :: {end[0]}.{end[1]}" in PROJECT["classifiers"]
