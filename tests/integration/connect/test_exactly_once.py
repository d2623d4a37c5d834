"""connect.exactly_once: no record is repeated by kills, a switch, a reshard or a recovery."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack, run, running_stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline.provision.debezium_connector import forbidden_id
from outbox_pipeline.servers.kafka.topic_reader import Reader
from support.counting_writer import Writer
from support.harness import Pipeline
from support.waiting import until

NAME = "test-exactly-once"


@pytest.fixture(scope="module")
def transactional() -> Iterator[Stack]:
    run(NAME, "up", "--exactly-once")
    yield running_stack(NAME)
    run(NAME, "reset")


@pytest.mark.parametrize(
    ("writable", "forbidden"),
    [
        ([], ""),
        (["*"], ""),
        (["connect-cluster-a"], "a-shop-0"),
        (["connect-cluster-a", "a-shop-0"], ""),
        (["connect-cluster-a", "a-*"], ""),
        (["connect-cluster-a", "relay-*", "a-other-0"], "a-shop-0"),
        (["connect-cluster-*"], "GROUP-shop-0"),
        (["connect-cluster-*", "connect-cluster-*"], "GROUP-shop-0"),  # for two principals
    ],
)
def test_acl_check_finds_the_transactional_id_that_lacks_write_permission(
    writable: list[str], forbidden: str
) -> None:
    assert forbidden_id(writable, "shop") == forbidden


def test_commands_report_a_connect_worker_without_exactly_once_support(untouched: Pipeline) -> None:
    pipeline = untouched.changed(connect={"exactly_once": True})
    for command in ("plan", "doctor", "apply"):
        answer = pipeline.run(command)
        assert answer.code != ExitCode.OK
        assert "exactly.once.source.support" in answer.out + answer.err
    assert pipeline.sql("SELECT FROM pg_replication_slots WHERE slot_name = {slot}") == []


def done(pipeline: Pipeline, *arguments: str) -> None:
    answer = pipeline.run(*arguments)
    assert answer.code == ExitCode.OK, answer.out + answer.err


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.kafka
@pytest.mark.connect
@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("quick_apply")
@pytest.mark.soak
def test_exactly_once_mode_writes_no_duplicates_after_kills_recovery_or_resharding(
    transactional: Stack, new_site: NewSite, tmp_path: Path
) -> None:
    site = new_site(
        transactional, transactional.environ["OUTBOX_CDC_PASSWORD"], connect={"exactly_once": True}
    )
    pipeline, writer = (
        Pipeline(site, tmp_path),
        Writer(site.database.conninfo, 50, "order", per_transaction=5),
    )
    ids: Counter[str | None] = Counter()

    def await_delivery() -> None:
        writer.await_more()
        written = {event_id for (event_id,) in pipeline.sql("SELECT id::text FROM outbox")}

        def complete() -> bool:
            reader.follow(re.compile(site.definition.kafka.topic_of("order")))
            ids.update(one.header("id") for one in reader.read(0.5))
            return written <= ids.keys()

        until(complete, "the delivery")
        assert ids.most_common(1)[0][1] == 1

    done(pipeline, "apply")
    done(pipeline, "relay", "--init")
    writer.start()
    try:
        with Reader(site.definition.kafka) as reader:
            await_delivery()
            transactional.kill("connect")
            transactional.start("connect")
            await_delivery()
            _kill_kafka_outside_a_commit(transactional)
            await_delivery()
            done(pipeline, "connectors", "stop")
            pipeline.sql(
                "SELECT pg_terminate_backend(active_pid, 9000) FROM pg_replication_slots WHERE active"
            )
            pipeline.sql("SELECT pg_drop_replication_slot({slot})")
            writer.await_more()
            done(pipeline, "recover")
            await_delivery()
            done(pipeline, "switch", "--to", "relay")
            done(pipeline, "switch", "--to", "cdc")
            done(pipeline, "reshard", "2")
            pipeline = pipeline.changed(postgres={"shards": 2})
            await_delivery()
    finally:
        writer.stop()
    assert writer.outages == 0
    _end_healthy(pipeline)


def _kill_kafka_outside_a_commit(stack: Stack) -> None:
    """Kill the broker while the connector's transaction may be open, but is not being committed.

    Kafka 4.3 can forget the markers of a commit that a crash interrupts, and the task then waits forever
    (KAFKA-20734, see docs/reference/versions.md). A frozen worker begins no commit, and the broker completes
    the previous one within milliseconds.
    """
    with stack.frozen("connect"):
        time.sleep(1)
        stack.kill("kafka")
        stack.start("kafka")


def _end_healthy(pipeline: Pipeline) -> None:
    ((end,),) = pipeline.sql("SELECT pg_current_wal_insert_lsn() - '0/0'")

    def advanced() -> bool:
        done(pipeline, "watch", "--heartbeat-only", "--once")
        return all(
            at > end for (at,) in pipeline.sql("SELECT confirmed_flush_lsn - '0/0' FROM pg_replication_slots")
        )

    until(advanced, "heartbeats advance the slots", pause_seconds=1)
    until(
        lambda: pipeline.run("--json", "status", "--no-history").document()["verdict"] == "healthy", "healthy"
    )
    done(pipeline, "audit")
    done(pipeline, "destroy", "--yes", "--data")
