"""Kafka's own command-line tools, under the names that they have in a distribution of Kafka."""

from __future__ import annotations

import shlex
from pathlib import Path

from local_stack import java
from local_stack.instance import load
from local_stack.layout import Layout
from local_stack.programs import ensure_kafka

TOOLS = {
    "kafka-acls.sh": "AclCommand",
    "kafka-console-consumer.sh": "consumer.ConsoleConsumer",
    "kafka-consumer-groups.sh": "consumer.group.ConsumerGroupCommand",
    "kafka-transactions.sh": "TransactionsCommand",
}


def kafka_tools(folder: Path, stack: str) -> None:
    """Put the tools into a folder, which is then set on the PATH."""
    instance = load(Layout(), stack)
    kafka = ensure_kafka(instance, lambda line: None)
    folder.mkdir(exist_ok=True)
    for name, main in TOOLS.items():
        command = java.tool(instance, kafka, f"org.apache.kafka.tools.{main}")
        (folder / name).write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        (folder / name).chmod(0o755)
