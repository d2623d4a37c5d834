"""`outboxctl completion`: print a shell completion script."""

from __future__ import annotations

import click
from click.shell_completion import BashComplete, FishComplete, ZshComplete

from outbox_pipeline.cli import Invocation, cli, output, pass_invocation

_SHELLS = {"bash": BashComplete, "zsh": ZshComplete, "fish": FishComplete}


@click.command()
@click.argument("shell", type=click.Choice(list(_SHELLS)))
@pass_invocation
def completion(invocation: Invocation, shell: str) -> None:
    """Print the completion script for a shell.

    \b
    Install it once, then open a new shell:
      outboxctl completion bash >> ~/.bashrc
      outboxctl completion zsh >> ~/.zshrc
      outboxctl completion fish >> ~/.config/fish/config.fish
    """
    script = _SHELLS[shell](cli, {}, "outboxctl", "_OUTBOXCTL_COMPLETE").source()
    if invocation.json:
        output.json_document({"shell": shell, "script": script})
    else:
        output.lines(script)
