"""A live outbox changes its number of shards under load; nothing is missing, repeated or out of order.

Here from one shard to two, interrupted after every step. `make soak` goes from 1 to 4 to 2 to 1 at 300 events
a second, with kill -9 after every step.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode, Failed
from outbox_pipeline import reshard
from outbox_pipeline.live_pipeline import open_pipeline
from outbox_pipeline.servers.postgres import slots
from outbox_pipeline.servers.state import gap_table
from outbox_pipeline.servers.state.gap_table import EVENTS_MISSING, Gap
from outbox_pipeline.switching import cutover
from programs.reshard_killed_at import POINTS
from programs.switch_killed_at import after_call
from support.free_port import free_port
from support.harness import Answer, Pipeline
from support.run_length import LONG, sized, soak_timeout
from support.waiting import PATIENCE_SECONDS, until
from support.workload import PROGRAMS, Workload

pytestmark = [pytest.mark.slow, soak_timeout(3600)]


def done(pipeline: Pipeline, *arguments: str) -> Answer:
    answer = pipeline.run(*arguments)
    assert answer.code == ExitCode.OK, answer.out + answer.err
    return answer


def refusal(pipeline: Pipeline, *arguments: str) -> str:
    answer = pipeline.run(*arguments)
    assert answer.code == ExitCode.REFUSED, answer.out + answer.err
    return answer.err.splitlines()[-1]


@contextmanager
def under_load(pipeline: Pipeline, *, may_repeat: bool = False) -> Iterator[Workload]:
    """Apply a pipeline and write events during a block; afterwards check what a consumer has got."""
    done(pipeline, "apply", "--no-wait")
    site = Workload(pipeline, rate=sized(20, 300), aggregate_type="order", per_transaction=5)
    with site.running():
        site.writer.start()
        began = time.monotonic()
        try:
            yield site
        finally:
            site.writer.stop()
        print(f"{site.writer.attempts / (time.monotonic() - began):.0f} events/s were written")
        site.check_audit(may_repeat=may_repeat)


def interrupt(pipeline: Pipeline, shards: int, point: str) -> None:
    def fail() -> None:
        raise Failed(point)

    if not LONG:
        with after_call(*POINTS[point], 1, fail):
            assert pipeline.run("reshard", str(shards)).err.splitlines()[-1] == f"error: {point}"
        return
    file = pipeline.folder / "reshard.yaml"
    file.write_text(json.dumps(pipeline.site.document), "utf-8")
    command = [sys.executable, "-m", "programs.reshard_killed_at", str(file), str(shards), point]
    assert (
        subprocess.run(command, env={**os.environ, "PYTHONPATH": str(PROGRAMS.parent)}).returncode
        == -signal.SIGKILL
    )
    print(f"reshard {shards}: killed after '{point}'")


def verdict(pipeline: Pipeline, key: str) -> dict[str, Any]:
    """Wait until `status` gives this verdict, and return its document."""
    found: dict[str, Any] = {}

    def given() -> bool:
        # A process of its own: a status that gives up on a slow server leaves that session open.
        found.update(json.loads(pipeline.start("--json", "status", "--no-history").communicate()[0]))
        print(found["verdict"], found["cause"])
        return bool(found["verdict"] == key)

    until(given, key)
    return found


def watch_until_healthy(pipeline: Pipeline) -> None:
    """Run the watch until both shards are proven, and a heartbeat of each has arrived."""
    name, address = pipeline.site.definition.pipeline, f"127.0.0.1:{free_port()}"
    wanted = [f'outbox_verdict{{key="healthy",pipeline="{name}",shard="{n}"}} 1' for n in (1, 2)]
    wanted += [f'outbox_commit_to_kafka_seconds{{pipeline="{name}",shard="{n}"}}' for n in (1, 2)]

    def exported() -> bool:
        with urllib.request.urlopen(f"http://{address}/metrics") as answer:
            text = answer.read().decode()
        return all(series in text for series in wanted)

    with pipeline.changed(watch={"heartbeat_interval": "2s"}).start(
        "watch", "--serve", address, "--no-history"
    ) as watch:
        try:
            assert watch.stderr
            assert "serving" in watch.stderr.readline()
            until(exported, "both shards are healthy", pause_seconds=1)
        finally:
            watch.terminate()
            print(*watch.communicate())


def drop_slot(site: Workload, shard: Definition) -> None:
    with site.pipeline.client() as client, site.pipeline.site.admin() as conn:
        client.stop(shard.connect.connector)
        slots.drop(conn, shard.postgres.slot)
    site.writer.await_more(25)


@pytest.mark.soak
def test_reshard_loses_no_events_when_interrupted_after_every_step(own_pipeline: Pipeline) -> None:
    with under_load(own_pipeline):
        for shards in (4, 2, 1) if LONG else (2,):
            for point in POINTS:
                interrupt(own_pipeline, shards, point)
            print(done(own_pipeline, "reshard", str(shards)).out)
            resharded = own_pipeline.changed(postgres={"shards": shards})
            assert resharded.plan() == {}
            print(done(resharded, "audit", "--settle", str(PATIENCE_SECONDS)).out)
    verdict(resharded, "healthy")


@pytest.mark.soak
def test_reshard_command_rejects_unsafe_requests_and_survives_losing_the_old_slot(
    own_pipeline: Pipeline,
) -> None:
    one, two = own_pipeline, own_pipeline.changed(postgres={"shards": 2})
    with under_load(one, may_repeat=True) as site:
        assert "outboxctl reshard 2 --dry-run" in refusal(two, "apply")
        verdict(two, "shards_differ")
        assert "max_replication_slots is 64 (" in refusal(one, "reshard", "64")
        with open_pipeline(one.site.definition) as other, other.hold_lock():
            assert "has been changing pipeline" in refusal(one, "reshard", "2")  # as switch and recover do
        assert "writers wait once, for about a second" in done(one, "reshard", "2", "--dry-run").out
        interrupt(one, 3, "a slot created")
        assert refusal(one, "recover").endswith("a reshard to 1 would cancel it")
        done(one, "reshard", "1")
        assert one.plan() == {}

        def fall_behind() -> None:
            drop_slot(site, site.definition)

        with (
            after_call(cutover, "wait_for_canary", 1, fall_behind),
            after_call(reshard, "cut_over", 1, lambda: refuse_all(two)),
        ):
            assert "rows are not in any topic" in done(one, "reshard", "2").err
    done(one, "destroy", "--yes")
    assert one.sql("SELECT slot_name FROM pg_replication_slots WHERE database = current_database()") == []


def test_recorded_event_loss_survives_a_change_of_the_shard_count_until_recover_completes(
    own_pipeline: Pipeline,
) -> None:
    one, two = own_pipeline, own_pipeline.changed(postgres={"shards": 2})
    old, new = one.site.definition, two.site.definition

    def fail() -> None:
        raise Failed("interrupted")

    with under_load(one) as site, one.site.admin() as conn:

        def damage() -> None:
            gap_table.record(conn, old, Gap(EVENTS_MISSING, "events did not arrive"))
            site.writer.await_more(25)
            slots.drop(conn, new.shards[1].postgres.slot)

        with after_call(reshard, "cut_over", 1, damage):
            assert "outboxctl recover" in refusal(one, "reshard", "2")
        assert [gap.code for gap in gap_table.read_open_gaps(conn, new)] == [EVENTS_MISSING]
        with after_call(cutover, "establish", 1, fail):
            assert two.run("recover").code == ExitCode.FAILED
        assert "a recovery was unfinished" in refusal(two, "reshard", "2")
        done(two, "recover")
        assert not gap_table.read_open_gaps(conn, new)


def test_prune_deletes_what_all_shards_have_delivered(own_pipeline: Pipeline) -> None:
    pipeline = own_pipeline.changed(postgres={"shards": 2}, outbox={"retention": "1s"})
    done(pipeline, "apply", "--no-wait")
    for number in range(10):
        done(pipeline, "send", "order", str(number), "Placed", "{}")

    def pruned() -> bool:
        done(pipeline, "watch", "--heartbeat-only", "--once")
        print(pipeline.run("prune"))
        return pipeline.sql("SELECT count(*) FROM outbox") == [(0,)]

    until(pruned, "an empty outbox", pause_seconds=1)


def refuse_all(pipeline: Pipeline) -> None:
    """Check that nothing else starts a connector while old rows are undelivered."""
    assert verdict(pipeline, "shards_differ")["next_step"]["commands"][0].endswith(" reshard 2")
    for command in ("apply --dry-run", "recover", "switch --to relay", "connectors register"):
        assert "outboxctl reshard 2" in refusal(pipeline, *command.split())


@pytest.mark.soak
def test_cli_commands_cover_every_shard_of_a_sharded_pipeline(own_pipeline: Pipeline) -> None:
    pipeline = own_pipeline.changed(postgres={"shards": 2})
    first, second = pipeline.site.definition.shards
    reader = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = {slot} || '_1of2' AND active"
    with under_load(pipeline) as site:
        done(pipeline, "reshard", "2")
        assert len(done(pipeline, "connectors", "status").out.splitlines()) == 2
        offsets = json.loads(pipeline.run("--json", "connectors", "offsets", "show").out)
        assert [one["slot"]["name"] for one in offsets] == [first.postgres.slot, second.postgres.slot]
        assert pipeline.run("connectors", "offsets", "reset", "--yes").code == ExitCode.USAGE
        assert done(pipeline, "slots", "--interval", "0.2").out.count("(ours)") == 2
        done(pipeline, "tail", "--max", "1")
        assert done(pipeline, "--json", "watch", "--heartbeat-only", "--once").document()["sent"] == 2
        watch_until_healthy(pipeline)

        session = pipeline.sql(reader)
        drop_slot(site, second)
        assert verdict(pipeline, "slot_missing")["cause"].startswith("shard 2 of 2: ")
        assert f"shard 2 of 2: slot {second.postgres.slot} does not exist" in pipeline.run("doctor").out
        assert "outboxctl recover" in refusal(pipeline, "reshard", "1")
        assert done(pipeline, "--json", "recover").document()["published"] > 0
        assert pipeline.sql(reader) == session

        done(pipeline, "relay", "--init")
        done(pipeline, "switch", "--to", "relay")
        assert "a relay publishes" in refusal(pipeline, "reshard", "1")
        done(pipeline, "switch", "--to", "cdc")
        site.writer.await_more(25)
