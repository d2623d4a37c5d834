"""Ask for confirmation before a change that cannot be undone."""

from __future__ import annotations

import sys

import click

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.escaping import escaped
from outbox_pipeline.cli import Invocation


def confirm(invocation: Invocation, question: str, what: str) -> bool:
    """Ask a yes/no question on the terminal and return True if the user answers yes.

    If stdin is not a terminal or --json is given, raises UsageError instead of asking, so that a script
    cannot hang or confirm by accident.
    """
    if invocation.json or not sys.stdin.isatty():
        raise UsageError(
            f"{what} cannot ask for confirmation without a terminal or with --json",
            remedy="add --yes",
        )
    return click.confirm(escaped(question), err=True)
