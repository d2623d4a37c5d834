"""`outboxctl completion` and `support-bundle`: commands about `outboxctl` itself."""

from __future__ import annotations

import platform
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass, replace
from datetime import UTC, datetime
from functools import partial

import click
from click.shell_completion import BashComplete, FishComplete, ZshComplete

from outbox_connectors.shared.text.masking import HIDDEN, Secret, is_secret, without_secret
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.cli import Invocation, cli, output, pass_invocation
from outbox_pipeline.cli.output import CommandResult

_SHELLS = {"bash": BashComplete, "zsh": ZshComplete, "fish": FishComplete}


@click.command()
@click.argument("shell", type=click.Choice(list(_SHELLS)))
def completion(shell: str) -> CommandResult:
    """Print the completion script for a shell.

    \b
    Install it once, then open a new shell:
      outboxctl completion bash >> ~/.bashrc
      outboxctl completion zsh >> ~/.zshrc
      outboxctl completion fish >> ~/.config/fish/config.fish
    """
    script = _SHELLS[shell](cli, {}, "outboxctl", "_OUTBOXCTL_COMPLETE").source()
    return CommandResult({"shell": shell, "script": script}, script.split("\n"))


_PACKAGES = ("outbox-pipeline", "psycopg", "psycopg-binary", "psycopg-c", "confluent-kafka", "click")
_REPORTS = {
    "status": ("status",),
    "doctor": ("doctor",),
    "plan": ("plan",),
    "connector": ("connectors", "status"),
    "offsets": ("connectors", "offsets", "show"),
}


@click.command("support-bundle")
@click.option(
    "--offline",
    is_flag=True,
    help="Collect only the versions and the definition file, without contacting any server.",
)
@pass_invocation
def support_bundle(invocation: Invocation, offline: bool) -> CommandResult:
    """Print diagnostics for a bug report as JSON.

    The output contains version numbers, the definition file, and the results of the status, doctor, plan and
    connectors commands. If a section cannot be collected, the error message is included in its place, and the
    exit code is still 0.

    Nothing is uploaded. Passwords, tokens and keys are masked. Read the output before you share it: it
    contains the names of hosts, roles, tables and topics, and a server's error message may quote data.
    """
    bundle = {
        "collected_at": datetime.now(UTC).isoformat(timespec="seconds"),
        "versions": _read_versions(),
        "definition": _result_or_error(partial(_load_for_output, invocation)),
    }
    if not offline:
        for name, command in _REPORTS.items():
            output.print_progress(f"running {outboxctl('{}', command)}")
            bundle[name] = _result_or_error(
                partial(_run_for_document, "--file", str(invocation.file), *command)
            )
    note = "secrets are masked, but host, role and topic names are not: read the output before sharing it"
    return CommandResult(
        {name: _masked(name, part) for name, part in bundle.items()}, notes=[output.hint(note)]
    )


def _load_for_output(invocation: Invocation) -> object:
    """Return the definition, hiding every connector property value that is not known to be harmless."""
    from outbox_connectors.connector.harmless_values import shown, with_shown_names
    from outbox_connectors.definition_file.preserved_properties import ABSENT, SECRET

    definition = invocation.load_definition()
    config = with_shown_names({key: shown(key, value) for key, value in definition.connect.config.items()})
    preserve = {}
    for key, preserved in definition.connect.preserve.items():
        stored = preserved.stored if preserved.stored in (ABSENT, SECRET) else shown(key, preserved.stored)
        preserve[key] = replace(
            preserved, stored=stored, value=preserved.value and shown(key, preserved.value)
        )
    return replace(definition, connect=replace(definition.connect, config=config, preserve=preserve))


def _read_versions() -> dict[str, str]:
    from importlib.metadata import distributions  # slow, and a shell runs completion at every start

    installed = {name: found.version for name in _PACKAGES for found in distributions(name=name)}
    return {**installed, "python": platform.python_version(), "system": platform.platform()}


def _run_for_document(*arguments: str) -> object:
    with cli.make_context("outboxctl", ["--json", *arguments]) as context:
        return cli.run_command(context).document


def _result_or_error(collect: Callable[[], object]) -> object:
    try:
        return collect()
    except Exception as error:  # this may be the very bug that is being reported
        return {"error": f"{type(error).__name__}: {error}"}


def _entry(field: str, value: object) -> tuple[str, object]:
    names = {"captured": "outbox", "login": "connector", "destination": type(value).__name__.lower()}
    return names.get(field, field), value


def _masked(key: str, value: object) -> object:
    """Convert a value to JSON data. All strings under a key that denotes a secret are masked."""
    if isinstance(value, Secret):
        return HIDDEN if value.value else ""
    if is_dataclass(value):
        value = dict(_entry(field.name, getattr(value, field.name)) for field in fields(value))
    if isinstance(value, Mapping):
        return {name: _masked(key if is_secret(key) else name, inner) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_masked(key, inner) for inner in value]
    return value if isinstance(value, int | float | None) else without_secret(key, str(value))
