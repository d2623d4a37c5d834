"""`outboxctl init` and `schema`: write a starter definition file, and print its JSON Schema."""

from __future__ import annotations

import os
from pathlib import Path

import click

from outbox_connectors.definition_file.key_reference import json_schema
from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.output import CommandResult, Line

_AFTER_INIT = (
    sentence("next: review the definition, then run {} and {}", outboxctl("plan"), outboxctl("apply")),
    sentence("without Kafka Connect, run {} and {} instead", outboxctl("relay --init"), outboxctl("relay")),
)
_AFTER_COMPOSE = sentence("next: in that folder, run docker compose up --wait, then {}", outboxctl("apply"))


@click.command()
@click.argument("pipeline")
@click.option("--database", metavar="NAME", help="Database of the outbox.  [default: PIPELINE]")
@click.option(
    "--destination",
    type=click.Choice(["kafka", "rabbitmq"]),
    default="kafka",
    show_default=True,
    help="Where the events are published.",
)
@click.option(
    "--compose",
    is_flag=True,
    help="Also write a compose.yaml that runs PostgreSQL, Kafka and Kafka Connect locally. Their passwords "
    "are stored in the .outbox folder. If the project files already exist, for example in a fresh "
    "checkout, only the .outbox folder is created.",
)
@click.option("--dry-run", is_flag=True, help="Print the definition and write nothing.")
@pass_invocation
def init(
    invocation: Invocation,
    pipeline: str,
    database: str | None,
    destination: str,
    compose: bool,
    dry_run: bool,
) -> CommandResult:
    """Write a commented definition file for PIPELINE to -f FILE. Never overwrites a file.

    The names of the slot, publication, connector, topics and connector role are derived from PIPELINE. Also
    writes outbox.schema.json to the same folder, for autocompletion in editors.
    """
    from outbox_connectors.definition_file import starting_file, starting_servers  # imports YAML
    from outbox_pipeline.servers.state import compose_projects

    file = invocation.file
    database = database or pipeline
    ports = compose_projects.choose_ports(os.environ) if compose else {}
    addresses = starting_servers.addresses(ports) if compose else starting_file.Addresses()
    content = starting_file.text(pipeline, database=database, addresses=addresses, destination=destination)

    server_files = {}
    if compose:
        if destination != "kafka":
            raise UsageError(
                f"--compose does not support {destination}", remedy="omit --compose or --destination"
            )
        missing_files = starting_servers.find_missing_files(file.parent)
        if missing_files is not None and file.exists():
            if not dry_run:
                compose_projects.remember(os.environ, file.parent)
            return _complete_checkout(file, pipeline, missing_files, dry_run)

        server_files = starting_servers.new_files(pipeline, database, ports)
        starting_servers.refuse_existing(file.parent)

    document = {
        "file": str(file),
        "pipeline": pipeline,
        "written": not dry_run,
        "content": content,
        "compose_files": [str(file.parent / name) for name in server_files],
    }
    if dry_run:
        return CommandResult({**document, "schema_file": None}, content.rstrip("\n").split("\n"))

    starting_file.write(file, content)
    schema = starting_file.write_schema(file.parent)
    lines: list[str | Line] = [f"written: {file}"]
    if schema:
        lines.append(f"written: {schema}, for your editor")

    if compose:
        starting_servers.write(file.parent, server_files)
        compose_projects.remember(os.environ, file.parent)
        lines += [
            f"written: {file.parent / starting_servers.COMPOSE_FILE}, with the servers",
            f"written: {file.parent / starting_servers.PRIVATE_FOLDER}/, with passwords; git ignores it",
            output.hint(str(_AFTER_COMPOSE)),
        ]
        if ports != starting_servers.USUAL_PORTS:
            chosen = ", ".join(f"{service} {port}" for service, port in ports.items())
            lines.append(f"the usual ports are taken, so this project has its own: {chosen}")
    else:
        lines += [output.hint(str(step)) for step in _AFTER_INIT]
    return CommandResult({**document, "schema_file": str(schema) if schema else None}, lines)


def _complete_checkout(file: Path, pipeline: str, missing: dict[str, str], dry_run: bool) -> CommandResult:
    """Write the password files for a fresh checkout of a project created with `init --compose`.

    `missing` maps the path of each file, relative to the folder of `file`, to its content.
    """
    from outbox_connectors.definition_file import starting_servers

    private = file.parent / starting_servers.PRIVATE_FOLDER
    document = {
        "file": str(file),
        "pipeline": pipeline,
        "written": bool(missing) and not dry_run,
        "content": None,
        "compose_files": [str(file.parent / name) for name in missing],
        "schema_file": None,
    }
    if not missing:
        return CommandResult(document, [f"nothing was written: {file} and {private}/ already exist"])
    if dry_run:
        return CommandResult(document, [f"would write: {private}/, with new passwords"])

    starting_servers.write(file.parent, missing)
    lines: list[str | Line] = [
        f"written: {private}/, with new passwords; the project's other files are unchanged",
        output.hint(str(_AFTER_COMPOSE)),
        output.hint(
            "if this project has run on this machine before, its volumes still use the old passwords. "
            "To delete the volumes and their data, run docker compose down --volumes"
        ),
    ]
    return CommandResult(document, lines)


@click.command()
def schema() -> CommandResult:
    """Print the JSON Schema of the definition file.

    \b
    Save it as outbox.schema.json. Editors use it for a definition that begins with
      # yaml-language-server: $schema=outbox.schema.json
    """
    return CommandResult(json_schema())
