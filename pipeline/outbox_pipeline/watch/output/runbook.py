"""Load the runbooks for verdicts and alerts, which are Markdown files in the `runbooks` folder."""

from __future__ import annotations

from difflib import get_close_matches
from importlib import resources

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.shell import Command, outboxctl

_FOLDER = resources.files(__package__) / "runbooks"


def names() -> list[str]:
    """List the names of all runbooks: alerts, then verdicts."""
    return sorted(file.name.removesuffix(".md") for file in _FOLDER.iterdir() if file.name.endswith(".md"))


def read(name: str) -> str:
    """Return the runbook of a verdict or an alert. Raises UsageError if there is none."""
    if name not in names():
        similar = get_close_matches(name, names(), n=1)
        remedy = f"did you mean {similar[0]}?" if similar else f"run {outboxctl('runbook')} to list the names"
        raise UsageError(f"no verdict or alert is named {name!r}", remedy=remedy)
    return (_FOLDER / f"{name}.md").read_text("utf-8")


def summary(name: str) -> str:
    """Return the sentence below a runbook's title."""
    return " ".join(read(name).split("\n\n")[1].split())


def command(name: str) -> Command:
    """Return the command that prints a runbook."""
    return outboxctl("runbook {}", name)
