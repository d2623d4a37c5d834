"""Load the runbooks for verdicts and alerts, which are Markdown files in the `runbooks` folder."""

from __future__ import annotations

from importlib import resources

from outbox_connectors.shared.text.shell import Command, outboxctl

_FOLDER = resources.files(__package__) / "runbooks"


def names() -> list[str]:
    """List the names of all runbooks: alerts, then verdicts."""
    return sorted(file.name.removesuffix(".md") for file in _FOLDER.iterdir() if file.name.endswith(".md"))


def read(name: str) -> str:
    """Return the runbook with one of the `names`."""
    return (_FOLDER / f"{name}.md").read_text("utf-8")


def summary(name: str) -> str:
    """Return the sentence below a runbook's title."""
    return " ".join(read(name).split("\n\n")[1].split())


def command(name: str) -> Command:
    """Return the command that prints a runbook."""
    return outboxctl("runbook {}", name)
