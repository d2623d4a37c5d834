"""Every kind of outage of every process, judged by a ledger of ids from commit to effect.

Six pipelines share each outage: the relay, and the connector with and without Kafka transactions, each with
an outbox that is busy or quiet afterwards. Those with transactions have servers of their own, because a
Connect worker that supports them uses them for all its connectors. Only `make soak` runs this file.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import product

import pytest

from fixtures.stack import Stack, run, running_stack
from support.outages import Fault, interrupt_relay, interrupt_service, survive
from support.workload import Publisher, Workload, create_database, define_pipeline

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect, pytest.mark.timeout(1800)]

STACKS = {False: "test-matrix-default", True: "test-matrix-transactions"}
RATE = 10  # events a second, in each pipeline
# The shortest timeouts are 10 s, for the relay's session and for its batches. A restart adds the time
# that the server needs to start.
SHORT_SECONDS = 2
# Longer than wal_sender_timeout and a connector's transaction timeout (60 s each, and 10 s until the broker
# notices), and than a consumer's session (45 s). For Kafka also longer than delivery.timeout.ms (120 s).
LONG_SECONDS = {"postgres": 75, "kafka": 125, "publishers": 75}


@dataclass(frozen=True, slots=True)
class Matrix:
    stacks: list[Stack]
    busy: list[Workload]
    quiet: list[Workload]

    @property
    def pipelines(self) -> list[Workload]:
        return self.busy + self.quiet


@pytest.fixture(scope="module")
def matrix(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Matrix]:
    matrix = Matrix([], [], [])
    with ExitStack() as started:
        for transactions, name in STACKS.items():
            run(name, "reset")
            started.callback(run, name, "reset")
            run(name, "up", *(["--exactly-once"] if transactions else []))
            matrix.stacks.append(stack := running_stack(name))

            publishers = [Publisher.CONNECTOR] if transactions else list(Publisher)
            for publisher, traffic in product(publishers, ("busy", "quiet")):
                database = create_database(
                    stack, f"{publisher}_{'txn' if transactions else 'default'}_{traffic}"
                )
                defined = define_pipeline(
                    database,
                    tmp_path_factory.mktemp(database.name),
                    kafka={
                        "topic": f"{database.name}.event.{{aggregate_type}}",
                        "defaults": {"partitions": 6},
                    },
                    connect={"config": {"poll.interval.ms": 50}},  # for less CPU time while idle
                )
                pipeline = Workload(defined, publisher, transactions=transactions, rate=RATE)
                (matrix.busy if traffic == "busy" else matrix.quiet).append(pipeline)
                started.enter_context(pipeline.running())

        survive([lambda: None], busy=matrix.pipelines, quiet=[])  # until everything has started
        yield matrix


@pytest.mark.parametrize("victim", LONG_SECONDS)
@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("length", ["short", "long"])
def test_every_event_is_applied_once_after_an_outage_of_any_pipeline_component(
    matrix: Matrix, victim: str, fault: Fault, length: str
) -> None:
    """`publishers` are the Connect workers and the relays. No pipeline uses both."""
    seconds = SHORT_SECONDS if length == "short" else LONG_SECONDS[victim]
    service = "connect" if victim == "publishers" else victim
    outages = [partial(interrupt_service, stack, service, fault, seconds) for stack in matrix.stacks]
    if victim == "publishers":
        relayed = [pipeline for pipeline in matrix.pipelines if pipeline.publisher is Publisher.RELAY]
        outages += [partial(interrupt_relay, pipeline, fault, seconds) for pipeline in relayed]

    survive(outages, busy=matrix.busy, quiet=matrix.quiet)


def test_audit_succeeds_for_every_pipeline_after_the_injected_outages(matrix: Matrix) -> None:
    print("", *(pipeline.summary() for pipeline in matrix.pipelines), sep="\n")
    for pipeline in matrix.pipelines:
        pipeline.pipeline.succeed("audit")
