"""Every `--option` that a message or a help text names is an option of an `outboxctl` command."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click

from outbox_pipeline.cli import cli

ROOT = Path(__file__).parents[2]
PACKAGES = ("connectors/outbox_connectors", "pipeline/outbox_pipeline", "consumers/outbox_consumers")
OPTION = re.compile(r"(?<![\w-])--[a-z][a-z0-9]*(?:-[a-z0-9]+)*")
FILES = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
# The options of pg_restore, Docker Compose and Kafka's tools, by the file that names them.
FOREIGN = {
    "0003_format_4.py": "--check",  # of manage.py migrate
    "invocation.py": "--pythonpath --settings",  # of manage.py
    "definition_file.py": "--volumes",
    "event_topics.py": "--add-config --alter --bootstrap-server --partitions",
    "groups.py": "--bootstrap-server --delete-offsets --group --max-messages --offset --property",
    "hanging_transactions.py": "--bootstrap-server --command-config --isolation-level --max-messages "
    "--max-transaction-timeout --offset --property --start-offset --timeout-ms",
    "inbox.py": "--clean",
    "providers.py": "--config --experimental",  # of Supabase's CLI
    "schema.py": "--clean",
    "task_failures.py": "--add --allow-principal --bootstrap-server --operation --transactional-id",
}


def options_of(command: click.Command) -> Iterator[str]:
    context = click.Context(command)
    for parameter in command.get_params(context):
        yield from (*parameter.opts, *parameter.secondary_opts)
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            found = command.get_command(context, name)
            assert found is not None
            yield from options_of(found)


def named_in(path: Path) -> set[str]:
    nodes = ast.walk(ast.parse(path.read_text("utf-8")))
    texts = [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]
    lines = [line for text in texts for line in text.splitlines() if "-->" not in line]  # not the diagrams
    return set(OPTION.findall("\n".join(lines)))


def test_every_option_mentioned_in_a_message_or_help_text_exists() -> None:
    ours = set(options_of(cli))
    unknown = {path.name: " ".join(sorted(named)) for path in FILES if (named := named_in(path) - ours)}
    assert unknown == FOREIGN


def test_printed_kafka_tool_commands_include_the_bootstrap_server_option() -> None:
    without_broker = re.compile(r"kafka-[a-z-]+\.sh --(?!bootstrap-server)")
    assert [path.name for path in FILES if without_broker.search(path.read_text("utf-8"))] == []
