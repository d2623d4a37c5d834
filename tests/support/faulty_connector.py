"""A connector of ordinary tables whose owner follows the steps that `status` prints.

Whether a step has worked is decided by the rows that are read from Kafka.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from fixtures.stack import Database
from outbox_pipeline.adopt.description import server_access
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers.kafka.topic_reader import Reader
from support.kafka_admin import administrator
from support.tutorial_connector import Status, TutorialConnector
from support.waiting import PATIENCE_SECONDS, until

ORDERS = "CREATE SCHEMA shop; CREATE TABLE shop.orders (id serial PRIMARY KEY, note text)"
PUBLICATION = "CREATE PUBLICATION dbz_publication FOR TABLE shop.orders"
PROPERTIES = {"schema.include.list": "shop", "retriable.restart.connector.wait.ms": "1000"}


@dataclass(slots=True)
class FaultyConnector:
    """A connector for `shop.orders`, with the ids of the rows that were written and that have arrived."""

    connector: TutorialConnector
    reader: Reader
    config: dict[str, str]
    written: set[int] = field(default_factory=set)
    arrived: set[int] = field(default_factory=set)

    @property
    def name(self) -> str:
        return self.connector.name

    def sql(self, text: str) -> None:
        with self.connector.database.connect() as conn:
            conn.execute(text.encode())

    def configure(self, changes: Mapping[str, str | None]) -> None:
        """Register the connector with these properties changed. None removes one."""
        self.config = {key: value for key, value in {**self.config, **changes}.items() if value is not None}
        self.connector.client.put_config(self.name, self.config)

    def write(self, padding: int = 0) -> None:
        """Write a row with this many bytes more than its mark."""
        number = len(self.written)
        insert = "INSERT INTO shop.orders (note) VALUES (%s || repeat('x', %s))"
        self.connector.sql(insert, f"row-{number}-", padding)
        self.written.add(number)

    def told(self, words: str, *, wait_seconds: float = 0) -> Status:
        """Run `status` as if for the first time, until its cause has these words."""
        return self._status(lambda status: words in status["cause"], words, wait_seconds)

    def _status(self, is_awaited: Callable[[Status], bool], what: str, wait_seconds: float = 0) -> Status:
        def given() -> Status | None:
            status = self.connector.run(
                "status", "--no-history", "--interval", "0.3", "--wait", str(wait_seconds)
            )
            print(status["severity"], status["verdict"], status["cause"], status["next_step"], flush=True)
            return status if is_awaited(status) else None

        status = until(given, what, pause_seconds=0.5)
        assert status is not None
        return status

    def paste(self, status: Status) -> None:
        """Run the commands of the step. A restart does not watch the task, since the test does that."""
        consent = re.search(r"CONNECTOR_ROLE=\S+", status["next_step"]["advice"])
        for command in status["next_step"]["commands"]:
            if consent and command.startswith("psql"):
                self.connector.paste(_expand_in_shell(consent[0], command))
                continue
            self.connector.paste(f"{command} --wait 0" if "restart" in shlex.split(command) else command)

    def set_as_advised(self, status: Status) -> None:
        """Give the connector the properties that the advice spells out."""
        properties = dict(re.findall(r'([a-z.]+)="(.*?)"', status["next_step"]["advice"]))
        assert properties
        self.configure(properties)

    def is_cured(self) -> Status:
        """Wait until every row, and one more, has arrived and `status` is ok."""
        self.write()
        until(lambda: self.read() >= self.written, "the arrival of all rows")
        return self._status(lambda status: status["severity"] == "ok", "ok")

    def read(self) -> set[int]:
        self.reader.follow(re.compile(rf"{self.name}\.shop\.orders"))
        for record in self.reader.read(0.3):
            self.arrived.update(map(int, re.findall(rb"row-(\d+)-", record.value or b"")))
        return self.arrived

    def create_topic(self, topic: str) -> None:
        admin = administrator({"bootstrap.servers": self.connector.database.server.kafka})
        admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(PATIENCE_SECONDS)

    def allow_records_of(self, size: int) -> None:
        """Set max.message.bytes of the table's topic."""
        entry = ConfigEntry("max.message.bytes", str(size), incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", f"{self.name}.shop.orders", incremental_configs=[entry])
        admin = administrator({"bootstrap.servers": self.connector.database.server.kafka})
        admin.incremental_alter_configs([resource])[resource].result(PATIENCE_SECONDS)


def _expand_in_shell(assignment: str, command: str) -> str:
    script = f"{assignment}; printf '%s\\n' {command}"
    return shlex.join(subprocess.check_output(["bash", "-c", script], text=True).splitlines())


@contextmanager
def faulty_connector(name: str, database: Database, state: Path) -> Iterator[FaultyConnector]:
    """Create the table with one row, and yield a connector that is not registered yet."""
    stack = database.server
    access = server_access(stack.connect_url, stack.kafka, None)
    with (
        pytest.MonkeyPatch.context() as patch,
        ConnectClient(access.connect) as client,
        Reader(access.kafka) as reader,
    ):
        for variable, value in {**stack.environ, "XDG_STATE_HOME": str(state)}.items():
            patch.setenv(variable, value)
        connector = TutorialConnector(name, database, client)
        faulty = FaultyConnector(connector, reader, connector.config | PROPERTIES)
        faulty.sql(ORDERS)
        faulty.write()
        try:
            yield faulty
        finally:
            if name in client.names():
                client.delete(name)
