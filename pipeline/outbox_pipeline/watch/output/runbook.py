"""Load the runbooks for verdicts and alerts, which are Markdown files in the `runbooks` folder."""

from __future__ import annotations

from difflib import get_close_matches
from importlib import resources

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text import shell

_FOLDER = resources.files(__package__) / "runbooks"


def names() -> list[str]:
    """List the names of all runbooks: alerts, then verdicts."""
    return sorted(file.name.removesuffix(".md") for file in _FOLDER.iterdir() if file.name.endswith(".md"))


def read(name: str) -> str:
    """Return the runbook of a verdict or an alert. Raises UsageError if there is none."""
    if name not in names():
        similar = get_close_matches(name, names(), n=1)
        remedy = f"did you mean {similar[0]}?" if similar else "run outboxctl runbook to list the names"
        raise UsageError(f"no verdict or alert is named {name!r}", remedy=remedy)
    text = _read_template(name)
    if "$verdicts" not in text:
        return text
    from outbox_pipeline.watch.output.alerting import verdicts_of  # loads every rule

    return text.replace("$verdicts", "\n".join(f"- `{key}`" for key in verdicts_of(name)))


def _read_template(name: str) -> str:
    return (_FOLDER / f"{name}.md").read_text("utf-8")


def summary(name: str) -> str:
    """Return the sentence below a runbook's title."""
    return " ".join(_read_template(name).split("\n\n")[1].split())


def command(name: str) -> str:
    """Return the command that prints a runbook."""
    return shell.command("outboxctl runbook {}", name)
