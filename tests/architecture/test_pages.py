"""What can be checked of the documentation without building it or running its commands."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest

from docs_site import command_help, guide_groups, runbook_pages
from outbox_pipeline.cli import documentation
from outbox_pipeline.watch.output import runbook
from outbox_pipeline.watch.rules import declared
from support import pages
from support.pages import ROOT

COMMANDS = {context.command_path: context for context in command_help.contexts()}
PRINTABLE = {*runbook.names(), *documentation.paths()}
RUNBOOK_HEADINGS = [
    "What you see",
    "What it means",
    "Is data at risk?",
    "Look here",
    "Do this",
    "When it is over",
]
OTHER_TEXTS = [
    ROOT / name
    for name in (
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "scripts/README.md",
        "examples/README.md",
    )
]
TEXTS = {path.relative_to(ROOT): path.read_text("utf-8") for path in (*pages.ALL, *OTHER_TEXTS)}
BLOCKS = [(path.name, block) for path in pages.ALL for block in pages.blocks(path.read_text("utf-8"))]


def unknown_word(arguments: str) -> str | None:
    """Return the first command or option that outboxctl does not have."""
    context, takes_value = COMMANDS["outboxctl"], dict[str, bool]()
    words = iter(arguments.split())
    for word in words:
        for option in context.command.get_params(context):
            if isinstance(option, click.Option):
                takes_value |= dict.fromkeys([*option.opts, *option.secondary_opts], not option.is_flag)
        if re.match(r"--?[a-z]", word):
            if word.partition("=")[0] not in takes_value:
                return word
            if takes_value.get(word):
                next(words, None)
        elif isinstance(context.command, click.Group) and word.islower():
            if f"{context.command_path} {word}" not in COMMANDS:
                return word
            context = COMMANDS[f"{context.command_path} {word}"]
        elif context.info_name == "runbook" and not word.isupper() and word not in PRINTABLE:
            return word
    return None


@pytest.mark.parametrize("arguments", ["pln", "-f x plan --sq", "connectors halt", "runbook slot_gone"])
def test_documentation_check_detects_an_unknown_command_or_option(arguments: str) -> None:
    assert unknown_word(arguments) == arguments.split()[-1]


def test_commands_and_options_used_in_the_documentation_exist() -> None:
    lines = [line for _, block in BLOCKS if block.language == "sh" for line in block.commands()]
    lines += [line for text in TEXTS.values() for line in re.findall(r"`(outboxctl\s[^`]+)`", text)]
    used = {arguments for line in lines for arguments in re.findall(r"outboxctl\s([^#|&>;)`]+)", line)}
    messages = {arguments for arguments in used if arguments.startswith("needs a session")}
    assert {arguments: word for arguments in used - messages if (word := unknown_word(arguments))} == {}


def test_shell_commands_in_the_documentation_are_in_sh_code_blocks() -> None:
    """In any other block they would be neither executed nor marked."""
    command = re.compile(r"(\$ )?(outboxctl|psql|pip|python3?|make|docker|kubectl|scripts/\S+) ")
    assert [
        (page, block.text)
        for page, block in BLOCKS
        if block.language in ("bash", "console", "shell")
        or (block.language != "sh" and command.match(block.text))
        if page != "README.md"
    ] == []


def test_test_files_cited_in_documentation_comments_exist() -> None:
    named = {block.mark.split()[2] for _, block in BLOCKS if block.mark.startswith("tested by")}
    assert [name for name in named if not (ROOT / name).is_file()] == []


def test_make_targets_mentioned_in_the_documentation_exist() -> None:
    named = {name for text in TEXTS.values() for name in re.findall(r"`make ([a-z-]+)", text)}
    named |= {name for _, block in BLOCKS for name in re.findall(r"^make ([a-z-]+)", block.text, re.M)}
    assert named <= set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8"), re.M))


def test_relative_links_in_the_documentation_point_to_existing_files() -> None:
    assert [
        (path, target)
        for path, text in TEXTS.items()
        for target in re.findall(r"\]\((?!https?:)([^)#\s]+)", text)
        if not (ROOT / path.parent / target).exists()
    ] == []


def test_user_documentation_mentions_no_path_that_requires_a_git_clone() -> None:
    """A link to a file of the repository is allowed: the site offers it as a download."""
    path_of_a_clone = re.compile(
        r"(?<![\w/.-])(?:scripts|tests|examples|connectors|consumers|pipeline)/[\w./-]*"
    )
    assert [
        (page.name, path)
        for page in (*pages.SITE, *pages.RUNBOOKS)
        if page.parent.name != "project"
        for path in path_of_a_clone.findall(re.sub(r"<!--.*?-->", "", page.read_text("utf-8")))
    ] == []


@pytest.mark.parametrize(
    ("page", "terms"),
    [
        ("README.md", ["docker compose up", "register", "claim", "idempotent consumer", "deduplicate"]),
        ("README.md", ["CDC", "Outbox Event Router", "slot lag", "max_slot_wal_keep_size"]),
        ("docs/how-to/consume/consume-in-your-own-loop.md", ["idempotent", "deduplicate"]),
        ("docs/how-to/index.md", ["Erase", "personal data", "GDPR", "Rotate", "password", "refresh staging"]),
        ("docs/how-to/index.md", ["Remove", "uninstall", "Choose between Debezium and the relay"]),
        ("README.md", ["choose-a-publisher.md"]),
        ("docs/how-to/start/django.md", ["choose-a-publisher.md"]),
        ("docs/how-to/start/fastapi.md", ["choose-a-publisher.md", "before_commit", "after_flush"]),
        ("docs/how-to/start/flask.md", ["choose-a-publisher.md", "rename", "split", "SQLite"]),
        ("docs/how-to/consume/handle-failures.md", ["backoff", "DLQ"]),
        ("docs/how-to/existing/register-connectors.md", ["Register and update connectors"]),
    ],
)
def test_documentation_pages_contain_common_search_terms(page: str, terms: list[str]) -> None:
    text = " ".join(TEXTS[Path(page)].split())
    assert [term for term in terms if term not in text] == []


def test_erasure_guide_and_writing_guide_show_the_same_delete_statement() -> None:
    assert pages.code("how-to/operate/erase-personal-data", "sql")[0] in pages.code(
        "how-to/write/write-events", "sql"
    )


def test_each_section_of_the_index_lists_the_guides_of_one_folder() -> None:
    """Give a new guide a line in docs/how-to/index.md."""
    listed = [
        sorted(page for page in group if page.startswith("how-to/"))
        for group in guide_groups.groups().values()
    ]
    in_folders = [
        sorted(f"how-to/{folder.name}/{path.stem}" for path in folder.glob("*.md"))
        for folder in pages.DOCS.glob("how-to/*")
        if folder.name != "index.md"
    ]
    assert sorted(listed) == sorted(in_folders)


def test_every_status_verdict_and_alert_has_a_runbook() -> None:
    assert set(runbook.names()) == {*declared(), *runbook_pages.alert_rules()}


@pytest.mark.parametrize("path", pages.RUNBOOKS, ids=lambda path: path.stem)
def test_all_runbooks_have_the_same_structure(path: Path) -> None:
    text = path.read_text("utf-8")
    assert text.startswith(f"# {path.stem}\n\n")
    assert runbook.summary(path.stem).endswith(".")
    assert re.findall(r"^## (.+)", text, re.M) == RUNBOOK_HEADINGS
