"""Every command and option is one more thing to learn, so a new one is a decision.

`command_line.txt` lists them all. Add to it only what a user has asked for and a guide needs, and give a
removal a line in the changelog.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import click

from outbox_pipeline.cli import cli

PINNED = Path(__file__).with_name("command_line.txt")


def described(command: click.Command, name: str) -> Iterator[str]:
    """Yield a line for the command and for each one below it: its name, then its options in order of name."""
    options = [option for option in command.params if isinstance(option, click.Option)]
    spellings = [spelling for option in options for spelling in (*option.opts, *option.secondary_opts)]
    yield " ".join([name, *sorted(spellings)])
    if isinstance(command, click.Group):
        context = click.Context(command)
        for word in sorted(command.list_commands(context)):
            below = command.get_command(context, word)
            assert below is not None
            yield from described(below, f"{name} {word}")


def test_cli_commands_and_options_match_the_approved_list() -> None:
    assert list(described(cli, "outboxctl")) == PINNED.read_text("utf-8").splitlines()
