"""What a consumer group has left to read, and what it can no longer read, on a real broker."""

from __future__ import annotations

import os
import shlex
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer

from fixtures.consumer import create_topic
from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.servers.kafka.topic_reader import arrival
from outbox_pipeline.servers.state import gap_table
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.watch.past.gap_files import GapFiles
from outbox_pipeline.watch.sources.kafka import KafkaSource
from support.erasing import DISABLE_TRIGGER
from support.group_offsets import commit, ends, expire
from support.harness import Answer, run_outboxctl
from support.kafka_tools import kafka_tools
from support.waiting import PATIENCE_SECONDS, until


class Watched:
    """A relayed outbox with one partition, and a group that has committed its last record, not its marker."""

    def __init__(self, relayed: Relayed) -> None:
        self.relayed, self.kafka = relayed, relayed.definition.kafka
        self.topic, self.group = self.kafka.topic_of("order"), relayed.definition.watch.groups[0]
        self.publish(3)
        self.commit(3)

    def publish(self, count: int) -> None:
        """Publish events, and wait for the marker of their transaction."""
        self.relayed.write(count)
        end = ends(self.kafka, self.topic)[0] + count
        self.relayed.publish_in_transaction()
        until(lambda: ends(self.kafka, self.topic)[0] > end, "the marker")

    def commit(self, offset: int | None = None) -> None:
        commit(self.kafka, self.group, self.topic, {0: offset} if offset else ends(self.kafka, self.topic))

    def run(self, *arguments: str) -> Answer:
        return run_outboxctl(["-f", str(self.relayed.path), *arguments], ())

    def status(self, lag: int) -> dict[str, dict[str, Any]]:
        """Return the findings of a `status` without history that has seen all servers and this lag."""

        def seen() -> dict[str, Any]:
            found: dict[str, Any] = self.run("--json", "status", "--no-history", "--interval=0.2").document()
            whole = not found["unreachable"] and not any("expire" in note for note in found["notes"])
            return found if whole and found["groups"][0]["lag"] == lag else {}

        found = until(seen, f"a lag of {lag}")
        return {found["verdict"]: found} | {one["code"]: one for one in found["findings"]}


def watched_by(new_relayed: NewRelayed, group: str, **config: str) -> Watched:
    kafka = {"defaults": {"partitions": 1, "config": config}, "aggregates": {"order": {}}}
    return Watched(new_relayed(1, kafka=kafka, connect={"exactly_once": True}, watch={"groups": [group]}))


@pytest.fixture
def watched(new_relayed: NewRelayed, pipeline_name: str) -> Watched:
    return watched_by(new_relayed, pipeline_name)


def test_consumer_lag_excludes_kafka_transaction_markers_and_aborted_records(watched: Watched) -> None:
    source = KafkaSource(watched.kafka, [watched.group])

    def unread() -> tuple[int, int] | None:
        sample = source.look()
        return next(((one.offset, one.records) for one in sample.unread(sample.groups[0]).values()), None)

    until(lambda: unread() == (4, 0), "no lag before a marker")
    producer = Producer({**watched.kafka.client, "transactional.id": watched.group})
    producer.init_transactions(PATIENCE_SECONDS)
    producer.begin_transaction()
    for _ in range(2000):
        producer.produce(watched.topic, b"x")
    assert producer.flush(PATIENCE_SECONDS) == 0
    producer.abort_transaction(PATIENCE_SECONDS)
    until(lambda: unread() == (2005, 0), "no lag before aborted records")
    watched.publish(2)
    until(lambda: unread() == (2005, 2), "a lag of the two records")
    source.close()


@contextmanager
def member_of(watched: Watched, topic: str) -> Iterator[None]:
    """Keep a member in the watched group that is assigned `topic`, and commits nothing."""
    settings = {**watched.kafka.client, "group.id": watched.group, "enable.auto.commit": False}
    with closing(Consumer(settings)) as member:
        member.subscribe([topic])
        until(lambda: member.poll(0.1) is None and member.assignment(), "an assignment")
        yield


def test_status_warns_of_an_unread_topic_until_a_consumer_joins_or_offsets_are_deleted(
    watched: Watched, tmp_path: Path
) -> None:
    server = watched.relayed.site.database.server
    payments = create_topic(server, watched.kafka.topic_of("payment"))
    kafka_tools(tmp_path, server.name)
    with_tools = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    watched.publish(2)

    with member_of(watched, payments):
        found = watched.status(lag=2)["group_stopped"]
    assert (found["severity"], found["evidence"]["topics"]) == ("warning", [watched.topic])
    (delete_offsets,) = found["next_step"]["commands"]

    # The worker is back. If the command is pasted now, it must not take the worker's offsets away.
    with member_of(watched, watched.topic):
        subprocess.run(["bash", "-c", delete_offsets], env=with_tools, check=False, timeout=PATIENCE_SECONDS)
        assert "group_stopped" not in watched.status(lag=2)

    with member_of(watched, payments):
        subprocess.run(["bash", "-c", delete_offsets], env=with_tools, check=True, timeout=PATIENCE_SECONDS)
        assert "group_stopped" not in watched.status(lag=0)


@pytest.mark.slow
def test_status_is_critical_for_kafka_records_expired_unread_until_the_loss_is_accepted(
    watched: Watched,
) -> None:
    watched.status(lag=0)
    watched.publish(20)
    expire(watched.kafka, watched.topic)
    assert "up to 21 records" in watched.status(lag=0)["records_expired"]["cause"]
    watched.commit()  # the consumer skips them
    found = watched.status(lag=0)["records_expired"]
    assert found["severity"] == "critical"
    replay, write_off = map(words_of, found["next_step"]["commands"])
    assert watched.run(*replay).code == watched.run("audit").code == 0
    assert "records_expired" in watched.status(lag=23)
    assert watched.run(*write_off).code == 0
    assert "records_expired" not in watched.status(lag=23)
    assert {arrival(one).header("id") for one in watched.relayed.read()} == set(watched.relayed.written)


@pytest.mark.slow
def test_status_reports_even_one_record_that_expired_unread(
    new_relayed: NewRelayed, pipeline_name: str
) -> None:
    relayed = new_relayed(1, kafka={"defaults": {"partitions": 1}}, watch={"groups": [pipeline_name]})
    kafka, topic = relayed.definition.kafka, relayed.definition.kafka.topic_of("order")
    relayed.write(4)
    relayed.carry()
    commit(kafka, pipeline_name, topic, {0: 3})
    expire(kafka, topic)

    status = ("--json", "status", "--no-history", "--interval=0.2")
    until(lambda: "records_expired" in relayed.run(*status).out, "the verdict")


def words_of(command: str) -> list[str]:
    return shlex.split(command)[3:]  # after the program and its file


@pytest.mark.slow
def test_accepting_the_loss_of_expired_kafka_records_does_not_hide_later_losses(
    watched: Watched,
) -> None:
    expire(watched.kafka, watched.topic)
    assert "records_expired" not in watched.status(lag=0)
    write_offs = []
    for records in (21, 42):
        watched.publish(20)
        expire(watched.kafka, watched.topic)
        found = watched.status(lag=0)["records_expired"]
        assert f"up to {records} records" in found["cause"]
        write_offs.append(words_of(found["next_step"]["commands"][-1]))
    assert watched.run(*write_offs[0]).code == ExitCode.REFUSED
    assert len(watched.run("--json", *write_offs[1]).document()["gaps"]) == 1
    assert "records_expired" not in watched.status(lag=0)  # though the group has not moved
    watched.publish(1)
    expire(watched.kafka, watched.topic)
    assert "records_expired" in watched.status(lag=0)


@pytest.mark.slow
def test_an_accepted_loss_of_expired_records_is_remembered_if_the_loss_table_is_dropped(
    watched: Watched, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with watched.relayed.connect() as conn:
        conn.execute("DROP TABLE outbox_gap")
    watched.publish(20)
    expire(watched.kafka, watched.topic)

    found = watched.status(lag=0)["records_expired"]
    assert watched.run(*words_of(found["next_step"]["commands"][-1])).code == ExitCode.OK
    assert "records_expired" not in watched.status(lag=0)  # though the group has not moved

    watched.publish(1)
    expire(watched.kafka, watched.topic)
    assert "records_expired" in watched.status(lag=0)


def files_of(watched: Watched) -> GapFiles:
    return GapFiles.of(os.environ, loading.load(watched.relayed.path, os.environ))


def test_write_off_command_refuses_to_accept_a_data_loss_if_a_newer_one_was_recorded(
    watched: Watched, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with watched.relayed.site.admin() as conn:
        gap_table.record(conn, watched.relayed.definition, Gap("slot_lost", "slot s was lost"))
        conn.execute("UPDATE outbox_gap SET noted_at = now() - interval '1 hour'")
        conn.execute(DISABLE_TRIGGER)  # so that no comparison ends the gap
        (shown,) = gap_table.read_open_gaps(conn, watched.relayed.definition)
    now = time.time()
    files_of(watched).record(Gap("slot_lost", "slot s was lost", now, id=int(now * 1000)))

    assert len(watched.status(lag=0)["events_missing"]["evidence"]["gaps"]) == 1
    assert files_of(watched).read() == ()
    assert watched.run("write-off", "--scope", str(shown.scope), "--reason", "late").code == ExitCode.REFUSED


def test_write_off_command_warns_about_data_losses_that_recurred_while_it_ran(
    watched: Watched, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    definition, stored = watched.relayed.definition, Gap("slot_lost", "slot s was lost")
    files_of(watched).record(Gap("slot_missing", "slot s was missing", 60.0, id=1))
    is_blocking = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"

    with watched.relayed.site.admin() as conn, ThreadPoolExecutor(1) as pool:
        gap_table.record(conn, definition, stored)
        with conn.transaction():
            gap_table.record(conn, definition, stored)
            running = pool.submit(watched.run, "--json", "write-off", "--reason", "accepted", "--yes")
            until(lambda: conn.execute(is_blocking).fetchall(), "the write-off has read the gaps")
            files_of(watched).record(Gap("slot_missing", "slot s was missing", 60.0, id=2))
        done = running.result(PATIENCE_SECONDS)

    assert done.code == ExitCode.WARNING
    assert [gap["code"] for gap in done.document()["newer_gaps"]] == ["slot_lost", "slot_missing"]


@pytest.mark.slow
def test_relay_init_recreates_the_dropped_table_that_records_data_losses(watched: Watched) -> None:
    with watched.relayed.connect() as conn:
        conn.execute("DROP TABLE outbox_gap, outbox_write_off")
        done = watched.run("relay", "--init")
        assert (done.code, (done.out + done.err).count("table public.outbox: present")) == (0, 1)
        assert conn.execute("SELECT to_regclass('outbox_gap') IS NOT NULL").fetchone() == (True,)


@pytest.mark.parametrize(("policy", "events"), [("delete", 3), ("compact", 4)])
def test_a_time_limited_replay_of_a_compacted_topic_also_republishes_newer_events(
    new_relayed: NewRelayed, pipeline_name: str, policy: str, events: int
) -> None:
    watched = watched_by(new_relayed, pipeline_name, **{"cleanup.policy": policy})
    with watched.relayed.connect() as conn:
        [(between,)] = conn.execute("SELECT max(occurred_at) + '1 us' FROM outbox_history").fetchall()
        with conn.transaction():
            outbox.add_many(conn, watched.relayed.events(["k0"]))
    watched.relayed.carry()
    done = watched.run("--json", "replay", "--until", between.isoformat(), "--reason", "test")
    assert done.document()["events"] == events


def test_replay_by_id_does_not_revert_a_compacted_key_to_an_older_value(
    new_relayed: NewRelayed, pipeline_name: str
) -> None:
    watched = watched_by(new_relayed, pipeline_name, **{"cleanup.policy": "compact"})
    watched.relayed.write(2, keys=1)
    watched.relayed.carry()
    *_, older, newest = watched.relayed.written
    assert watched.run("replay", "--id", older, "--reason", "test").code == 0
    assert [arrival(record).header("id") for record in watched.relayed.read()][-2:] == [older, newest]


def test_replay_after_a_sequence_restart_publishes_the_newest_event_last(
    new_relayed: NewRelayed, pipeline_name: str
) -> None:
    watched = watched_by(new_relayed, pipeline_name, **{"cleanup.policy": "compact"})
    watched.relayed.write(1, keys=1)
    watched.relayed.carry()
    with watched.relayed.connect() as conn:
        conn.execute("TRUNCATE outbox RESTART IDENTITY")
    watched.relayed.write(1, keys=1)
    watched.relayed.carry()
    assert watched.run("replay", "--aggregate", "order", "k0", "--reason", "test").code == 0
    assert arrival(list(watched.relayed.read())[-1]).header("id") == list(watched.relayed.written)[-1]
