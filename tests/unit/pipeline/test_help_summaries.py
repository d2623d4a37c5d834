"""The summaries in the command lists of `outboxctl --help` and its groups are not cut off."""

from __future__ import annotations

from collections.abc import Iterator

import click

from outbox_pipeline.cli import COMMANDS, cli

WIDTH = 78  # what click uses on a terminal with 80 columns


def help_of_groups(context: click.Context) -> Iterator[str]:
    group = context.command
    if not isinstance(group, click.Group):
        return
    yield context.get_help()
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        yield from help_of_groups(click.Context(command, context, name))


def test_cli_help_shows_every_command_summary_in_full_at_80_columns() -> None:
    texts = list(help_of_groups(click.Context(cli, info_name="outboxctl", terminal_width=WIDTH)))
    lines = [line for text in texts for line in text.partition("\nCommands:\n")[2].splitlines()]
    assert len(texts) > 1
    assert lines
    assert [line for line in lines if line.endswith("...")] == []


def test_help_lists_all_commands_with_the_everyday_ones_first() -> None:
    text = click.Context(cli, info_name="outboxctl", terminal_width=200).get_help()
    listed = text.partition("\nEveryday commands:\n")[2].partition("Exit:")[0].splitlines()
    assert [line.split()[0] for line in listed if line.startswith("  ") and line.strip()] == list(COMMANDS)
    assert listed[0].split()[0] == "status"
