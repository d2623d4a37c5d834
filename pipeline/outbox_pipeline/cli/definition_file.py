"""`outboxctl init` and `schema`: a definition file to start with, and its JSON Schema."""

from __future__ import annotations

import click

from outbox_connectors.definition_file.key_reference import json_schema
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.output import CommandResult, Lines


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
@click.option("--dry-run", is_flag=True, help="Print the file and write nothing.")
@pass_invocation
def init(
    invocation: Invocation, pipeline: str, database: str | None, destination: str, dry_run: bool
) -> CommandResult:
    """Write a commented definition file for PIPELINE to -f FILE. Never overwrites a file.

    The names of slot, publication, connector, topics and the connector's role are derived from PIPELINE. Also
    writes outbox.schema.json to the same folder, for autocompletion in editors.
    """
    from outbox_connectors.definition_file import starting_file  # imports YAML

    content = starting_file.text(pipeline, database=database or pipeline, destination=destination)
    document = {
        "file": str(invocation.file),
        "pipeline": pipeline,
        "written": not dry_run,
        "content": content,
    }
    if dry_run:
        return CommandResult({**document, "schema_file": None}, content.rstrip("\n").split("\n"))
    starting_file.write(invocation.file, content)
    schema = starting_file.write_schema(invocation.file.parent)
    lines: Lines = [
        f"written: {invocation.file}",
        *([f"written: {schema}, for your editor"] if schema else []),
        output.hint("next: review the definition, then run outboxctl plan and outboxctl apply"),
        output.hint("without Kafka Connect, run outboxctl relay --init and outboxctl relay instead"),
    ]
    return CommandResult({**document, "schema_file": str(schema) if schema else None}, lines)


@click.command()
def schema() -> CommandResult:
    """Print the JSON Schema of the definition file.

    \b
    Save it as outbox.schema.json. Editors use it for a definition that begins with
      # yaml-language-server: $schema=outbox.schema.json
    """
    return CommandResult(json_schema())
