"""Which situations replace a long-lived Kafka client. Each client has one thread named `rdk:main`.

Clients that have forgotten the brokers are tested with the code that uses them.
"""

from __future__ import annotations

import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_END, KafkaException
from confluent_kafka.admin import AclOperation, ResourceType

from fixtures.consumer import Bench, running
from fixtures.relay import Relayed
from outbox_connectors.definition import Encoding
from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.kafka.connection_watch import CHECK_SECONDS, STUCK_SECONDS
from outbox_pipeline.destinations.kafka.progress import ProgressWriter
from outbox_pipeline.reconciliation.records import KafkaClients, RecordForm
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader
from outbox_pipeline.servers.kafka.topic_reader import Reader
from outbox_pipeline.servers.postgres.outbox_shape import HeaderNames
from outbox_pipeline.servers.state.relay_names import relay_names
from outbox_pipeline.watch.sources.unread_records import UnreadRecords
from support.denied_acls import denied
from support.kafka_admin import administrator
from support.network_proxy import NetworkProxy, network_proxy
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

REPLACED_WITHIN = STUCK_SECONDS + 2 * CHECK_SECONDS


def client_threads() -> set[str]:
    found = set()
    for thread in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # the thread has exited
            if (thread / "comm").read_text() == "rdk:main\n":
                found.add(thread.name)
    return found


def open_files() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


@dataclass(slots=True)
class Clients:
    bench: Bench
    proxy: NetworkProxy
    topic: str  # for the clients of the pipeline; the consumer reads the bench's topic
    threads: set[str]

    def receive_response(self, broker: socket.socket) -> bytes:
        response = broker.recv(65536)
        return response if self.proxy.target else b""

    def refuse_connections(self, seconds: float) -> None:
        target, self.proxy.target = self.proxy.target, 0
        time.sleep(seconds)
        self.proxy.target = target

    def await_new_event(self) -> None:
        handled = len(self.bench.effects())
        self.bench.send_many(1)
        self.bench.flush()
        until(lambda: len(self.bench.effects()) > handled, "the new event")


@contextmanager
def repeating(*actions: Callable[[], object]) -> Iterator[None]:
    """Run each action once, and then repeatedly in a separate thread, ignoring Kafka's errors."""
    stopped = threading.Event()

    def repeat(action: Callable[[], object]) -> None:
        while not stopped.wait(0.5):
            with suppress(OutboxError, KafkaException):
                action()

    for action in actions:
        action()
    with ThreadPoolExecutor(len(actions)) as threads:
        results = threads.map(repeat, actions)
        try:
            yield
        finally:
            stopped.set()
        list(results)


@pytest.fixture
def clients(relayed: Relayed, bench: Bench) -> Iterator[Clients]:
    """A group member, a producer and each kind of reader, all in use behind a proxy."""
    topic, groups = relay_names(relayed.definition).progress_topic, map(str, count())
    idle, form = {(topic, 1): range(1)}, RecordForm(HeaderNames(), Encoding.PLAIN)
    with network_proxy(int(bench.server.kafka.rpartition(":")[2])) as proxy:
        clients = Clients(bench, proxy, topic, set())
        proxy.receive_response = clients.receive_response
        kafka = replace(relayed.definition.kafka, client={"bootstrap.servers": proxy.address})
        offsets, unread, ids = OffsetReader(kafka, "g"), UnreadRecords(kafka, "g"), KafkaClients(kafka)
        with (
            running(bench.applying(kafka=dict(kafka.client))),
            closing(ProgressWriter(replace(relayed.definition, destination=kafka), print)) as writer,
            Reader(kafka) as reader,
        ):
            reader.follow(re.compile(re.escape(topic)))
            with repeating(
                lambda: writer.write(0, 1, "shop"),
                lambda: reader.read(0.2),
                lambda: offsets.read_offsets(idle, OFFSET_END),
                lambda: unread.count_unread(next(groups), idle),
                lambda: list(ids.read(idle, form, time.monotonic() + 1, messages=False)),
            ):
                clients.await_new_event()
                clients.threads = client_threads()
                yield clients


def test_kafka_clients_are_not_recreated_for_an_idle_topic_or_a_short_outage(clients: Clients) -> None:
    clients.refuse_connections(5)
    time.sleep(REPLACED_WITHIN)

    assert client_threads() <= clients.threads
    clients.await_new_event()


def test_kafka_clients_are_not_recreated_when_the_broker_is_slow(clients: Clients) -> None:
    clients.proxy.delay_seconds = 1.5  # longer than some of the clients wait for a response
    time.sleep(REPLACED_WITHIN + CHECK_SECONDS)
    clients.proxy.delay_seconds = 0

    assert client_threads() <= clients.threads
    clients.await_new_event()


def test_kafka_clients_are_not_recreated_when_an_acl_denies_access(
    clients: Clients, relayed: Relayed
) -> None:
    with denied(relayed, ResourceType.TOPIC, clients.topic, AclOperation.ALL):
        threads = client_threads()
        time.sleep(REPLACED_WITHIN)
        assert client_threads() <= threads


def test_kafka_clients_are_not_recreated_when_their_topic_is_deleted(clients: Clients) -> None:
    admin = administrator({"bootstrap.servers": clients.bench.server.kafka})
    admin.delete_topics([clients.topic])[clients.topic].result(PATIENCE_SECONDS)
    threads = client_threads()
    time.sleep(REPLACED_WITHIN)

    assert client_threads() <= threads


def test_recreating_kafka_clients_during_a_long_outage_leaks_no_threads_or_files(
    clients: Clients, caplog: pytest.LogCaptureFixture
) -> None:
    files = open_files() + 10  # the number of connections varies; the replaced clients had many more files
    clients.refuse_connections(2 * REPLACED_WITHIN)
    clients.await_new_event()

    assert client_threads() - clients.threads
    until(lambda: len(client_threads()) <= len(clients.threads), "the end of the replaced clients")
    until(lambda: open_files() <= files, "the closing of their files")
    assert "new client" not in caplog.text  # the group member is kept
