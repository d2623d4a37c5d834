"""Ask for confirmation before a change that cannot be undone."""

from __future__ import annotations

import sys

import click

from outbox_connectors.errors import UsageError
from outbox_connectors.text.escaping import escaped
from outbox_pipeline.cli import Invocation


def confirm(invocation: Invocation, question: str, what: str) -> bool:
    """Ask a question on a terminal, and tell whether the answer was yes.

    If stdin is not a terminal or --json is given, nobody can answer: raises UsageError, which names the
    command (`what`) and the option --yes. Nothing is read from such a stdin, so a script can neither hang nor
    answer by accident.
    """
    if invocation.json or not sys.stdin.isatty():
        raise UsageError(
            f"{what} asks for confirmation, which needs a terminal and is not possible with --json",
            remedy="add --yes",
        )
    return click.confirm(escaped(question), err=True)
