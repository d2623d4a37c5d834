"""The reference of the command line, from click."""

from __future__ import annotations

from collections.abc import Iterator

import click

from outbox_pipeline.cli import cli


def contexts(parent: click.Context | None = None) -> Iterator[click.Context]:
    """Yield the context of `outboxctl`, or `parent`, and those of all commands below it."""
    parent = parent or click.Context(cli, info_name="outboxctl", terminal_width=88, **cli.context_settings)
    yield parent
    if isinstance(parent.command, click.Group):
        for name in parent.command.list_commands(parent):
            command = parent.command.get_command(parent, name)
            assert command is not None
            yield from contexts(click.Context(command, parent, name))


def sections() -> str:
    """Return a section with the help of each command."""
    return "\n".join(
        f"{'###' if context.parent and context.parent.parent else '##'} {context.command_path}\n\n"
        f"```text\n{context.get_help()}\n```\n"
        for context in contexts()
    )
