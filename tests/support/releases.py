"""Deploy releases of a program with several consumers, and keep a ledger of the events and their effects."""

from __future__ import annotations

import re
import uuid
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, TypeAlias

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions
from confluent_kafka.admin import AdminClient

from fixtures.consumer import Bench, create_topic, new_program, running, write_effect
from fixtures.stack import Database
from outbox_consumers import Consumer, Event, Reject
from outbox_consumers.application.check import examine_name
from outbox_consumers.errors import RenamedConsumer
from outbox_consumers.kafka.offsets import Start
from support.kafka_admin import administrator
from support.named_application import ApplicationCommands
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

CHECK: Final = "check billing:app"
TOPICS: Final = {
    "Placed": "order",
    "Paid": "order",
    "Shipped": "order",
    "Received": "payment",
    "Refunded": "payment",
}

Effect: TypeAlias = tuple[uuid.UUID, str]


@dataclass(frozen=True, slots=True)
class Code:
    """One version of a consumer. A handler `Placed:mail` has a second effect of Placed, called mail."""

    name: str
    handlers: str
    distinct_from: Mapping[str, Sequence[str]] = field(default_factory=dict)  # by event type
    start: Start = "earliest"
    unknown: Collection[str] = ()  # it ignores all other types that it does not handle

    @property
    def effects(self) -> list[tuple[str, str]]:
        """The event type of each handler, and the name of its effect."""
        return [(handler.partition(":")[0], handler) for handler in self.handlers.split()]

    @property
    def types(self) -> set[str]:
        return {event_type for event_type, _ in self.effects}

    @property
    def topics(self) -> set[str]:
        return {TOPICS[event_type] for event_type in self.types}


@dataclass(slots=True)
class Shop:
    """Two topics, and the effects that their events must have.

    The argument `program` of the methods lists the other consumers that the process imports.
    """

    bench: Bench
    command: ApplicationCommands
    topics: Mapping[str, str]
    admin: AdminClient
    sent: list[tuple[uuid.UUID, str]] = field(default_factory=list)
    failing: set[uuid.UUID] = field(default_factory=set)
    written_version: int = 1
    handled_version: int = 1

    @classmethod
    def on(cls, bench: Bench, command: ApplicationCommands) -> Shop:
        payments = create_topic(bench.server, f"{bench.topic}.payment", bench.partitions)
        return cls(
            bench,
            command,
            {"order": bench.topic, "payment": payments},
            administrator({"bootstrap.servers": bench.server.kafka}),
        )

    def with_database(self, name: str) -> Shop:
        """Return another environment, which has the same events and the same consumer groups."""
        database = Database(name, self.bench.server.conninfo(name), self.bench.server)
        return replace(self, bench=replace(self.bench, database=database))

    def build(self, code: Code, program: Sequence[Code] = ()) -> Consumer:
        """Define the consumers of a new process, and return the one of `code`."""
        return self._build_all([code], program)[0]

    def _build_all(self, versions: Sequence[Code], program: Sequence[Code] = ()) -> list[Consumer]:
        new_program()
        for other in program:
            self._define(other)
        return [self._define(code) for code in versions]

    def _define(self, code: Code) -> Consumer:
        topics = sorted(self.topics[topic] for topic in code.topics)
        kafka = {"auto.commit.interval.ms": 50}
        app = self.bench.app(code.name, topics=topics, start=code.start, kafka=kafka)
        for event_type in code.types:
            effects = [effect for handled, effect in code.effects if handled == event_type]
            distinct_from = code.distinct_from.get(event_type, ())
            app.handler(event_type, distinct_from=distinct_from)(partial(self._apply, effects))
            for version in range(1, self.handled_version):
                app.upcast(event_type, from_version=version)(dict)
        app.ignore(*TOPICS.keys() - code.types - set(code.unknown))
        return app

    def _apply(self, effects: Sequence[str], conn: Any, event: Event) -> None:
        if event.id in self.failing:
            raise Reject("a bug")
        for effect in effects:
            write_effect(conn, event, effect)

    def send(self, *, failing: bool = False) -> None:
        """Send an event of each type to each partition."""
        for partition in range(self.bench.partitions):
            for event_type, topic in TOPICS.items():
                source = replace(self.bench, topic=self.topics[topic])
                payload, version = {"n": len(self.sent)}, self.written_version
                event_id = source.send(payload, kind=event_type, version=version, partition=partition)
                self.sent.append((event_id, event_type))
                if failing:
                    self.failing.add(event_id)
        self.bench.flush()

    def run(self, *versions: Code, program: Sequence[Code] = ()) -> None:
        """Start consumers of one program, send some events, and stop them when they have caught up."""
        with ExitStack() as stack:
            for app in self._build_all(versions, program):
                self._require_start(app)
                stack.enter_context(running(app))
                self._await_start(app)
            self.send()
            until(lambda: all(map(self._has_caught_up, versions)))
            if self.handled_version == self.written_version > 1:
                until(lambda: not self.bench.query("SELECT 1 FROM inbox_job"), "the parked events")

    def has_members(self, code: Code) -> bool:
        (answer,) = self.admin.describe_consumer_groups([f"{self.bench.topic}.{code.name}"]).values()
        return bool(answer.result(PATIENCE_SECONDS).members)

    def _await_start(self, app: Consumer) -> None:
        until(lambda: app.health().healthy, f"{app.name} to start")

    def _require_start(self, app: Consumer) -> None:
        """Fail at once if `check` predicts a rejection, instead of waiting for the consumer."""
        with self.bench.database.connect() as conn:
            examine_name(app, conn, "billing:app")

    def _has_caught_up(self, code: Code) -> bool:
        group = ConsumerGroupTopicPartitions(f"{self.bench.topic}.{code.name}")
        (answer,) = self.admin.list_consumer_group_offsets([group]).values()
        topics = {self.topics[topic] for topic in code.topics}
        offsets: list[int] = [
            one.offset for one in answer.result(PATIENCE_SECONDS).topic_partitions if one.topic in topics
        ]
        return sum(offsets) == sum(TOPICS[event_type] in code.topics for _, event_type in self.sent)

    def expected(self, versions: Collection[Code], first: int = 0) -> set[Effect]:
        effects = [effect for code in versions for effect in code.effects]
        return {
            (id, effect) for id, kind in self.sent[first:] for handled, effect in effects if handled == kind
        }

    def effects(self) -> Counter[tuple[Any, ...]]:
        return Counter(self.bench.query("SELECT event_id, consumer FROM effect"))

    def finish(self, *versions: Code, without: Collection[Effect] = ()) -> None:
        """Retry the dead letters, run the consumers, and prove that each event has had each effect once."""
        self.failing.clear()
        if self.bench.query("SELECT 1 FROM inbox_dead_letter"):
            self.command(self.build(versions[0]), f"dead-letters retry --dsn {from_file(self.bench.dsn)}")

        with ExitStack() as stack:
            for app in self._build_all(versions):
                self._require_start(app)
                stack.enter_context(running(app))
            self.send()
            expected = self.expected(versions).difference(without)
            until(lambda: expected <= self.effects().keys() and all(map(self._has_caught_up, versions)))
        assert self.effects() == Counter(expected)

    def rejection(self, code: Code, program: Sequence[Code] = ()) -> str:
        """Prove that `check` predicts that this code does not start, and return the printed command."""
        message = self.command.document(self.build(code, program), CHECK, 5)["name"]["message"]
        with pytest.raises(RenamedConsumer):
            self.build(code, program).run()
        (step,) = re.findall("`(.*?)`", message)
        return str(step)

    def take_over(self, code: Code, program: Sequence[Code] = (), exit_code: int = 0) -> str:
        """Run the command that is printed when this code is rejected, and return its output."""
        step = self.rejection(code, program)
        return self.command(self.build(code, program), step, exit_code)
