"""`outboxctl runbook` needs neither a definition file nor the repository."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys

import pytest

from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from outbox_pipeline.cli import documentation
from outbox_pipeline.watch.rules import declared
from support import pages


def runbook(*arguments: str) -> int:
    return cli.run(["-f", "missing.yaml", "runbook", *arguments], Interruption())


def test_runbook_is_printed_without_code_fences(capsys: pytest.CaptureFixture[str]) -> None:
    assert runbook("slot_lost") == ExitCode.OK
    assert "## Look here\n\noutboxctl status\n" in capsys.readouterr().out


def test_the_heartbeat_runbook_covers_a_connector_without_an_outbox(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert runbook("heartbeat_missing") == ExitCode.OK
    steps = capsys.readouterr().out.partition("## Do this")[2]
    assert "connector of ordinary tables" in " ".join(steps.split())


def test_runbook_json_output_contains_the_markdown(capsys: pytest.CaptureFixture[str]) -> None:
    assert runbook("OutboxWarning", "--json") == ExitCode.OK
    assert json.loads(capsys.readouterr().out)["markdown"].startswith("# OutboxWarning\n")


def test_runbook_list_includes_every_verdict_in_text_and_json(capsys: pytest.CaptureFixture[str]) -> None:
    runbook()
    names = [line.split()[0] for line in capsys.readouterr().out.splitlines()]
    runbook("--json")
    assert [entry["name"] for entry in json.loads(capsys.readouterr().out)["runbooks"]] == names
    assert set(names) > set(declared())


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("slot-lost", "did you mean slot_lost"),
        ("slot_lost#look-here", "omit the anchor"),
        ("docs/how-to/deploy/relay.md#memory", "omit the anchor"),
        ("../../../../LICENSE", "to list the runbooks"),
        ("", "to list the runbooks"),
        ("docs/how-to/operate/recover.md.", "did you mean recover"),
        ("Recover", "did you mean recover"),
        ("docs/how-to/upgrade-postgres.md", "did you mean upgrade-postgresql"),
        ("docs/how-to/operate/recover.md#nowhere", "omit the anchor"),
        ("docs", "outboxctl runbook index for the pages"),
        ("docs/../CONTRIBUTING.md", "no verdict, alert or page"),
        ("docs/conf.py", "no verdict, alert or page"),
        pytest.param(str(pages.ROOT / "README.md"), "no verdict, alert or page", id="absolute path"),
    ],
)
def test_an_unknown_runbook_name_gives_a_one_line_hint(
    name: str, remedy: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert runbook(name) == ExitCode.USAGE
    (line,) = capsys.readouterr().err.splitlines()
    assert remedy in line


@pytest.mark.parametrize(
    ("name", "path"),
    [
        ("recover", "docs/how-to/operate/recover.md"),
        ("recover.md", "docs/how-to/operate/recover.md"),
        ("docs/how-to/recover.md", "docs/how-to/operate/recover.md"),
        ("docs/how-to/testing.md", "docs/how-to/write/testing.md"),
        ("project/testing", "docs/project/testing.md"),
        ("relay", "docs/how-to/deploy/relay.md"),
        ("docs/reference/relay.md", "docs/reference/relay.md"),
        ("relay#memory", "docs/reference/relay.md#memory"),
        ("index", "docs/index.md"),
    ],
)
def test_runbook_command_finds_a_page_by_its_name_in_any_folder(
    name: str, path: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert runbook(name) == ExitCode.OK
    assert capsys.readouterr().out == documentation.read(*path.split("#"))


def test_the_whole_path_of_a_page_selects_that_page_even_if_another_has_its_name() -> None:
    assert [path for path in documentation.paths() if documentation.find(path) != path] == []


def test_no_two_guides_have_the_same_name_and_no_page_has_that_of_a_runbook() -> None:
    guides = [path.stem for path in pages.DOCS.glob("how-to/*/*.md")]
    assert len(guides) == len(set(guides))
    assert {path.stem for path in pages.SITE}.isdisjoint(path.stem for path in pages.RUNBOOKS)


def test_runbook_command_can_print_every_docs_page_and_section_mentioned_in_the_code() -> None:
    packages = [pages.ROOT / name / f"outbox_{name}" for name in ("connectors", "consumers", "pipeline")]
    references = pages.references_in(*packages, pages.ROOT / "examples" / "kubernetes")
    assert len(references) > 20
    assert {reference.partition("#")[0] for reference in references} <= set(documentation.paths())
    assert [reference for reference in references if runbook(reference) != ExitCode.OK] == []


def test_runbook_command_can_print_the_target_of_every_link_between_docs_pages() -> None:
    text = "".join(map(documentation.read, documentation.paths()))
    links = set(re.findall(r"\]\((?!https?:)([^)\s]*(?:\.md|#)[^)\s]*)\)", text))
    assert len(links) > 100
    assert [link for link in links if runbook(link) != ExitCode.OK] == []


def test_runbook_output_ends_with_the_commands_that_print_the_linked_docs_pages(
    capsys: pytest.CaptureFixture[str],
) -> None:
    runbook("slot_lost")
    assert capsys.readouterr().out.endswith("\noutboxctl runbook docs/how-to/operate/recover.md\n")


def test_runbook_command_keeps_code_blocks_and_strips_html_comments_from_docs_pages(
    capsys: pytest.CaptureFixture[str],
) -> None:
    for page in pages.SITE:
        assert runbook(page.relative_to(pages.ROOT).as_posix()) == ExitCode.OK
        printed = capsys.readouterr().out
        code = [block.text for block in pages.blocks(page.read_text("utf-8")) if block.language[:1] != "{"]
        assert [block.text for block in pages.blocks(printed)] == code, page
        assert printed.startswith("# "), page
        assert not re.search(r"^ *<!--", printed, re.M), page


def test_runbook_command_given_an_anchor_prints_only_that_section_and_its_subsections(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert runbook("docs/reference/api.md#consumer", "--json") == ExitCode.OK
    headings = re.findall(r"^#+ .+", json.loads(capsys.readouterr().out)["markdown"], re.M)
    assert headings[:2] == ["### `Consumer`", "#### `Consumer.handler`"]
    assert all(heading.startswith("#### `Consumer.") for heading in headings[1:])


@pytest.mark.parametrize("encoding", ["ascii", "latin-1"])
def test_runbook_command_prints_a_page_even_if_the_locale_cannot_encode_every_character(
    encoding: str,
) -> None:
    assert "…" in pages.read("reference/definition")
    command = [sys.executable, "-m", "outbox_pipeline", "runbook", "docs/reference/definition.md"]
    assert b"${provider:?}" in subprocess.check_output(
        command, env=os.environ | {"PYTHONIOENCODING": encoding}
    )


def test_bash_completes_docs_page_paths_for_the_runbook_command() -> None:
    request = {"COMP_WORDS": "outboxctl runbook docs/how-to/operate/recov", "COMP_CWORD": "2"}
    environ = os.environ | request | {"_OUTBOXCTL_COMPLETE": "bash_complete"}
    offered = subprocess.check_output([sys.executable, "-m", "outbox_pipeline"], env=environ, text=True)
    assert offered.split() == ["plain,docs/how-to/operate/recover.md"]
