"""Real consumers agree with a model, whatever happens: each event once, in order per key, none stuck.

OUTBOX_SEED chooses the steps; `make soak` takes many more. The examples share the consumers, each with keys
of its own, so what one leaves behind disturbs the next.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar
from uuid import UUID

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from fixtures.consumer import Bench
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from support.harness import PROGRAM
from support.run_length import LONG, SEED, sized, soak_timeout
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

APPLICATION = Path(__file__).parents[2] / "programs" / "modelled_application.py"
TABLES = """
CREATE TABLE fault (n int PRIMARY KEY, kind text);
CREATE TABLE orphan (n int REFERENCES fault DEFERRABLE INITIALLY DEFERRED)
"""
STATE = """
SELECT ARRAY(SELECT n FROM effect WHERE key = k ORDER BY place),
       ARRAY(SELECT (encode(payload, 'escape')::json->>'n')::int FROM inbox_job
             WHERE key = k::bytea ORDER BY position),
       ARRAY(SELECT (encode(payload, 'escape')::json->>'n')::int FROM inbox_dead_letter
             WHERE key = k::bytea ORDER BY position)
FROM unnest(%s::text[]) WITH ORDINALITY AS keys(k, place) ORDER BY keys.place
"""
BLOCKING, DEADLY = ("fail", "fail at commit"), ("reject", "crash")
FAULTS = st.sampled_from(
    ("", "", "", "reject", "reject", *BLOCKING, *BLOCKING, "crash once", *["crash"] * LONG)
)
KEYS = st.integers(0, 2)
CHOICE = st.integers(0, 99)


class Members:
    """The processes of the consumer: a static member, and at times a second one."""

    def __init__(self, bench: Bench) -> None:
        self.environ = os.environ | bench.environ
        self.instance_number = 0
        self.running = {"static": self.start("static")}

    def start(self, name: str) -> subprocess.Popen[bytes]:
        instance_id = [f"static-{self.instance_number}"] if name == "static" else []
        return subprocess.Popen([sys.executable, APPLICATION, *instance_id], env=self.environ)

    def restart_crashed(self) -> None:
        for name, process in self.running.items():
            if process.poll() is not None:
                assert process.returncode == -9, "a consumer gave up"
                # Beside another member, it may have died between the two rounds of a cooperative rebalance.
                # If it came back under its id, Kafka would leave the revoked partitions without an owner.
                if name == "static" and len(self.running) > 1:
                    self.instance_number += 1
                self.running[name] = self.start(name)

    def rebalance(self) -> None:
        if second := self.running.pop("", None):
            second.terminate()
            second.wait(PATIENCE_SECONDS)
        else:
            self.running[""] = self.start("")


@pytest.fixture
def members(bench: Bench) -> Iterator[Members]:
    bench.run(TABLES)
    started = Members(bench)
    yield started
    for process in started.running.values():
        process.kill()
        process.wait()


@dataclass
class Aggregate:
    """The numbers of one key's events, by where they must end up."""

    key: str
    applied: list[int] = field(default_factory=list)
    parked: list[int] = field(default_factory=list)
    dead: list[int] = field(default_factory=list)

    def advance(self, faults: dict[int, str]) -> None:
        self.parked.sort()
        while self.parked and faults[self.parked[0]] not in BLOCKING:
            number = self.parked.pop(0)
            (self.dead if faults[number] in DEADLY else self.applied).append(number)
        self.dead.sort()


class Model(RuleBasedStateMachine):
    """A rule waits for the consumers only if its outcome depends on how far they are."""

    bench: ClassVar[Bench]
    members: ClassVar[Members]
    numbers = itertools.count()

    def __init__(self) -> None:
        super().__init__()
        self.aggregates = [Aggregate(f"k{next(self.numbers)}") for _ in range(3)]
        self.faults: dict[int, str] = {}
        self.sent: dict[int, tuple[str, UUID]] = {}

    def outboxctl(self, *words: str) -> None:
        assert cli.run([*words, "--dsn", from_file(self.bench.dsn)], Interruption()) == 0

    def set_fault(self, number: int, fault: str) -> None:
        self.faults[number] = fault
        self.bench.query(
            "INSERT INTO fault VALUES (%s, %s)"
            " ON CONFLICT (n) DO UPDATE SET kind = excluded.kind RETURNING n",
            number,
            fault,
        )

    def compare(self) -> None:
        """Wait until the consumers have got as far as the model, or have gone wrong for good."""
        for aggregate in self.aggregates:
            aggregate.advance(self.faults)
        wanted = [(one.applied, one.parked, one.dead) for one in self.aggregates]

        def agree() -> bool:
            self.members.restart_crashed()
            found = self.bench.query(STATE, [one.key for one in self.aggregates])
            for (applied, _, _), one in zip(found, self.aggregates, strict=True):
                assert applied == one.applied[: len(applied)]
            return found == wanted

        until(agree, f"(applied, parked, dead) = {wanted}")

    def pick(self, place: str, choice: int) -> tuple[Aggregate, int] | None:
        self.compare()
        found = [(one, number) for one in self.aggregates for number in getattr(one, place)]
        return found[choice % len(found)] if found else None

    @initialize(faults=st.permutations(("reject", "reject", "fail", "fail at commit", "")))
    def begin(self, faults: list[str]) -> None:
        self.send([(0, fault) for fault in faults])

    @rule(events=st.lists(st.tuples(KEYS, FAULTS), min_size=1, max_size=4))
    def send(self, events: list[tuple[int, str]]) -> None:
        for key, fault in events:
            aggregate, number = self.aggregates[key], next(self.numbers)
            self.set_fault(number, fault)
            self.sent[number] = aggregate.key, self.bench.send({"n": number}, key=aggregate.key)
            aggregate.parked.append(number)
        self.bench.flush()

    @rule(choice=CHOICE, fault=st.sampled_from(("", "reject", "crash once")))
    def change_what_blocks(self, choice: int, fault: str) -> None:
        if picked := self.pick("parked", choice):
            self.set_fault(picked[0].parked[0], fault)

    @rule(choice=CHOICE, fault=FAULTS)
    def retry_dead_letter(self, choice: int, fault: str) -> None:
        if picked := self.pick("dead", choice):
            aggregate, number = picked
            self.set_fault(number, fault)
            self.outboxctl("dead-letters", "retry", "--id", str(self.sent[number][1]))
            aggregate.dead.remove(number)
            aggregate.parked.append(number)

    @rule(choice=CHOICE, place=st.sampled_from(("parked", "dead")))
    def discard(self, choice: int, place: str) -> None:
        if picked := self.pick(place, choice):
            aggregate, number = picked
            options = ["--parked"] if place == "parked" else []
            self.outboxctl("dead-letters", "discard", *options, "--yes", "--id", str(self.sent[number][1]))
            getattr(aggregate, place).remove(number)

    @rule()
    def retry(self) -> None:
        self.outboxctl("dead-letters", "retry", "--parked")

    @rule()
    def replay(self) -> None:
        for number, (key, event_id) in self.sent.items():
            self.bench.send({"n": number}, key=key, id=event_id)
        self.bench.flush()

    @rule(events=st.lists(st.tuples(KEYS, FAULTS), min_size=1, max_size=4))
    def crash(self, events: list[tuple[int, str]]) -> None:
        self.compare()  # an event that is at work in three crashes in a row would rightly be given up
        self.send(events)
        self.members.running["static"].kill()

    @rule()
    def lose_the_connections(self) -> None:
        self.bench.query(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name = 'outbox consumer billing'"
            " AND backend_start < now() - interval '3 seconds'"  # a consumer that is starting would give up
        )

    @rule()
    def rebalance(self) -> None:
        self.members.rebalance()

    @rule()
    def maintain(self) -> None:
        command = [str(PROGRAM), "inbox", "maintain", f"{APPLICATION.stem}:app"]
        subprocess.run(command, env=self.members.environ, cwd=APPLICATION.parent, check=True)

    def teardown(self) -> None:
        """Once nothing fails any more, every event that was not discarded is applied."""
        if sys.exception():
            return
        self.send([(key, "") for key in range(3)])  # behind all that was replayed
        self.compare()
        for aggregate in self.aggregates:
            for number in (*aggregate.dead, *reversed(aggregate.parked)):
                self.set_fault(number, "")
        self.compare()
        self.outboxctl("dead-letters", "retry")
        for aggregate in self.aggregates:
            aggregate.parked, aggregate.dead = aggregate.dead, []
        self.compare()


@soak_timeout(3600)
def test_consumers_apply_each_event_once_and_in_order_under_random_failures(
    bench: Bench, members: Members
) -> None:
    chosen = settings(
        max_examples=sized(2, 40),
        stateful_step_count=sized(12, 30),
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    Model.bench, Model.members = bench, members
    run_state_machine_as_test(seed(SEED)(Model), settings=chosen)


@pytest.mark.slow
def test_consumers_apply_each_event_once_and_in_order_after_each_kind_of_failure(
    bench: Bench, members: Members
) -> None:
    """The few examples of the short form leave steps out."""
    Model.bench, Model.members = bench, members
    model = Model()
    model.begin(["reject", "reject", "fail at commit", "fail", ""])
    model.retry_dead_letter(1, "fail")
    model.retry_dead_letter(0, "")
    model.rebalance()
    model.replay()
    model.crash([(1, "fail"), (1, ""), (2, "")])
    model.change_what_blocks(0, "crash once")
    model.discard(0, "parked")
    model.retry()
    model.lose_the_connections()
    model.maintain()
    model.teardown()
