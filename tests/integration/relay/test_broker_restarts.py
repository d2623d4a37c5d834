"""Graceful restarts of the only broker under load. The long form has 30 restarts."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from fixtures.stack import Database, Stack
from support.outages import Fault, interrupt_service, survive
from support.run_length import sized
from support.workload import Publisher, Workload, define_pipeline

RESTARTS = sized(1, 30)
RATE = sized(30, 50)  # events a second, in each pipeline
OUTAGE_SECONDS = 12  # longer than the time limit of a batch


@pytest.mark.slow
@pytest.mark.timeout(sized(900, 3600))
def test_relayed_events_are_applied_exactly_once_across_kafka_broker_restarts(
    relay_servers: Stack, new_database: Callable[[Stack], Database], tmp_path: Path
) -> None:
    with ExitStack() as started:

        def start_pipeline() -> Workload:
            defined = define_pipeline(
                new_database(relay_servers), tmp_path, kafka={"defaults": {"partitions": 6}}
            )
            pipeline = Workload(defined, Publisher.RELAY, rate=RATE)
            return started.enter_context(pipeline.running())

        busy, quiet = [start_pipeline()], [start_pipeline()]
        survive([lambda: None], busy=busy + quiet, quiet=[])  # until everything has started

        restart = partial(interrupt_service, relay_servers, "kafka", Fault.RESTART, OUTAGE_SECONDS)
        for number in range(1, RESTARTS + 1):
            survive([restart], busy=busy, quiet=quiet)
            print(f"restart {number} of {RESTARTS}: every event has taken effect", flush=True)

        for pipeline in busy + quiet:
            print(pipeline.summary())
            pipeline.pipeline.succeed("audit")
