"""`outboxctl schema`: print the JSON Schema of the definition file."""

from __future__ import annotations

import click

from outbox_connectors.definition_file.key_reference import json_schema
from outbox_pipeline.cli import output


@click.command()
def schema() -> None:
    """Print the JSON Schema of the definition file.

    \b
    Save it as outbox.schema.json. Editors use it for a definition that begins with
      # yaml-language-server: $schema=outbox.schema.json
    """
    output.json_document(json_schema())
