"""After each step of a consumer's life, its account equals a model that knows nothing of the inbox."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from confluent_kafka import Consumer, TopicPartition

from fixtures.relay import NewRelayed, Relayed
from outbox_consumers.inbox import schema
from outbox_pipeline import outbox
from support import accounted_app
from support.kept_sessions import query
from support.named_application import ApplicationCommands
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

EXIT_CODES = {"missing": 5, "unknown_type": 4, "waiting": 4, "dead_letter": 4}


@dataclass
class Sent:
    """An event, and where it is: unread, skipped, owed, parked, dead_letter, discarded or applied."""

    id: str
    type: str
    key: str
    fault: str | None
    place: str = "unread"


class Model:
    """What the guides promise of each event."""

    def __init__(self) -> None:
        self.events: list[Sent] = []
        self.handles = {"Placed"}
        self.ignores = {"Viewed"}

    def at(self, *places: str) -> list[Sent]:
        return [event for event in self.events if event.place in places]

    def move(self, source: str, target: str) -> None:
        for event in self.at(source):
            event.place = target

    def consume(self) -> None:
        held_keys = set()
        for event in (*self.at("parked"), *self.at("owed"), *self.at("unread")):
            if event.type not in self.handles:
                event.place = "skipped" if event.type in (*self.ignores, "Paid") else "owed"
            elif event.key in held_keys or event.fault == "fail":
                event.place = "parked"
                held_keys.add(event.key)
            else:
                event.place = "dead_letter" if event.fault == "reject" else "applied"

    def state(self, event: Sent) -> str:
        if event.place == "parked":
            return "waiting"
        if event.place not in ("unread", "skipped", "owed"):
            return event.place
        if event.type in self.handles:
            return "waiting" if event.place == "unread" else "unknown_type"
        return "passed_over" if event.type in (*self.ignores, "Paid") else "unknown_type"


class Deployment:
    """An outbox, its relay and a consumer's process, beside their model."""

    def __init__(self, relayed: Relayed, on_app: ApplicationCommands) -> None:
        self.model = Model()
        self.relayed = relayed
        self.on_app = on_app
        self.dsn = relayed.site.database.conninfo
        self.topic = relayed.definition.kafka.topic_of("order")
        self.random = random.Random(75)
        with relayed.connect() as conn:
            schema.apply(conn, schema.steps())
            conn.execute("CREATE TABLE effect (event_id uuid); CREATE TABLE fault (event_id uuid, kind text)")

    @property
    def environ(self) -> dict[str, str]:
        return {
            "BENCH_KAFKA": str(self.relayed.definition.kafka.client["bootstrap.servers"]),
            "BENCH_TOPIC": self.topic,
            "BENCH_DSN": self.dsn,
            "HANDLES": " ".join(self.model.handles),
            "IGNORES": " ".join(self.model.ignores),
        }

    def run(self, line: str, code: int = 0) -> Any:
        line = f"-f {self.relayed.path} {line.removeprefix('outboxctl ')}"
        return self.on_app.document(accounted_app.build(self.environ), line, code)

    def send(self, kinds: list[tuple[str, str | None]], key_prefix: str) -> None:
        """Publish events with these types and faults, in a random order. `Paid` goes to another topic."""
        with self.relayed.connect() as conn, conn.transaction():
            for event_type, fault in self.random.sample(kinds, len(kinds)):
                key = f"{key_prefix}{self.random.randrange(12)}"
                aggregate = "payment" if event_type == "Paid" else "order"
                event = outbox.event(
                    aggregate_type=aggregate, aggregate_id=key, event_type=event_type, payload={}
                )
                outbox.add_many(conn, [event])
                conn.execute("INSERT INTO fault VALUES (%s, %s)", (event.id, fault))
                self.model.events.append(Sent(str(event.id), event_type, key, fault))
        self.relayed.carry()

    def mend(self, fault: str) -> None:
        query(self.dsn, "DELETE FROM fault WHERE kind = %s RETURNING 1", fault)
        for event in self.model.events:
            if event.fault == fault:
                event.fault = None

    @contextmanager
    def process(self) -> Iterator[subprocess.Popen[bytes]]:
        command = [sys.executable, "-P", accounted_app.__file__]
        with subprocess.Popen(command, env=os.environ | self.environ) as process:
            try:
                yield process
            finally:
                process.kill()

    def consume(self, end: signal.Signals = signal.SIGTERM) -> None:
        """Run the consumer until it has nothing left to do."""
        self.model.consume()
        parked = [(len(self.model.at("parked")),)]
        with self.process() as process:
            self.await_offsets()
            until(lambda: query(self.dsn, "SELECT count(*) FROM inbox_job") == parked, "the parked events")
            process.send_signal(end)
            process.wait(PATIENCE_SECONDS)

    def await_offsets(self) -> None:
        last = {
            one.partition() or 0: one.offset() or 0
            for one in self.relayed.read()
            if one.topic() == self.topic
        }
        partitions = [TopicPartition(self.topic, number) for number in last]
        client = Consumer({"bootstrap.servers": self.environ["BENCH_KAFKA"], "group.id": self.topic})
        try:
            until(
                lambda: all(
                    at.offset > last[at.partition] for at in client.committed(partitions, PATIENCE_SECONDS)
                ),
                "the group's offsets",
            )
        finally:
            client.close()

    def consume_until_killed(self) -> None:
        """Let a handler kill the process. Only the effects show how far it came in the other partitions."""
        with self.process() as process:
            assert process.wait(PATIENCE_SECONDS) == -signal.SIGKILL
        effects = self.effects()
        for event in self.model.at("unread"):
            if event.id in effects:
                event.place = "applied"

    def effects(self) -> list[str]:
        return sorted(event_id for (event_id,) in query(self.dsn, "SELECT event_id::text FROM effect"))

    def discard(self, place: str) -> None:
        event = self.model.at(place)[-1]
        parked = "--parked" if place == "parked" else ""
        self.run(f"dead-letters discard {parked} --id {event.id} --yes --dsn {from_file(self.dsn)}")
        event.place = "discarded"

    def compare(self) -> dict[str, str]:
        """Compare the effects and the three reports with the model. Returns audit's commands by reason."""
        states = {event.id: self.model.state(event) for event in self.model.events}
        assert self.effects() == sorted(event.id for event in self.model.at("applied"))

        code = max(EXIT_CODES.get(state, 0) for state in states.values())
        report = self.run("audit --inbox billing:app --settle 0", code)
        account = report["account"]
        assert Counter(account["states"]) == Counter(states.values())
        assert account["events"] == report["delivered"] == len(states)
        listed = {event_id: state for state, ids in account["ids"].items() for event_id in ids}
        assert listed == {event_id: state for event_id, state in states.items() if state in EXIT_CODES}

        claimed = self.model.at("applied", "parked", "dead_letter", "discarded")
        stored = Counter(self.status().get("states", {}))
        assert stored == Counter(states[event.id] for event in claimed)
        return {
            one["evidence"]["reason"]: "".join(one["next_step"]["commands"]) for one in account["findings"]
        }

    def compare_traces(self) -> None:
        for state, event in {self.model.state(event): event for event in self.model.events}.items():
            (traced,) = self.run(f"trace {event.id} --inbox billing:app --timeout {PATIENCE_SECONDS}")[
                "events"
            ]
            assert [one["state"] for one in traced["inbox"]] == [state]

    def status(self) -> dict[str, Any]:
        stored = self.model.at("parked", "dead_letter", "owed")
        code = 4 if any(self.model.state(event) in EXIT_CODES for event in stored) else 0
        return next(iter(self.run(f"inbox status --dsn {from_file(self.dsn)}", code)["consumers"]), {})


@pytest.fixture
def deployment(
    new_relayed: NewRelayed, on_app: ApplicationCommands, monkeypatch: pytest.MonkeyPatch
) -> Deployment:
    relayed = new_relayed()
    monkeypatch.setenv("PGPASSWORD", relayed.site.database.server.environ["PGPASSWORD"])
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    return Deployment(relayed, on_app)


@pytest.mark.slow
def test_reported_event_counts_match_a_reference_model_after_each_consumer_operation(
    deployment: Deployment,
) -> None:
    model = deployment.model
    placed: list[tuple[str, str | None]] = [("Placed", None)] * 8
    others = [(event_type, None) for event_type in ("Viewed", "Paid", "Created", "Rated")]
    deployment.send([*placed, ("Placed", "fail"), *[("Placed", "reject")] * 2, *others] * 3, "a")
    deployment.compare()

    deployment.consume(signal.SIGKILL)
    deployment.compare()
    assert deployment.status()["unknown_types"] == ["Created", "Rated"]

    deployment.send([*placed * 3, ("Placed", "kill")], "b")
    deployment.consume_until_killed()
    deployment.compare()

    deployment.discard("dead_letter")
    deployment.discard("parked")
    model.handles.add("Created")
    steps = deployment.compare()
    assert len({model.state(event) for event in model.events}) == 6
    deployment.compare_traces()

    # The dead letters are retried too early, and fail again.
    deployment.mend("kill")
    deployment.mend("fail")
    deployment.run(steps["parked"])
    deployment.run(steps["dead_letter"])
    model.move("dead_letter", "parked")
    deployment.compare()
    deployment.consume()
    steps = deployment.compare()
    assert deployment.status()["unknown_types"] == ["Rated"]

    deployment.mend("reject")
    deployment.run(steps["dead_letter"])
    model.move("dead_letter", "parked")
    model.ignores.add("Rated")
    deployment.consume()
    assert deployment.compare() == {}
    assert deployment.status()["unknown_types"] == []
