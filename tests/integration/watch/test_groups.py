"""What a consumer group has left to read, and what it can no longer read, on a real broker."""

from __future__ import annotations

import shlex
from typing import Any

import pytest
from confluent_kafka import Producer

from fixtures.provision import Answer, run_outboxctl
from fixtures.relay import NewRelayed, Relayed
from outbox_pipeline import outbox
from outbox_pipeline.relay import Mode
from outbox_pipeline.servers.topic_reader import arrival
from outbox_pipeline.watch.sources.kafka import KafkaSource
from support.group_offsets import commit, ends, expire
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
        self.relayed.carry(Mode.ARCHIVE)
        until(lambda: ends(self.kafka, self.topic)[0] > end, "the marker")

    def commit(self, offset: int | None = None) -> None:
        commit(self.kafka, self.group, self.topic, {0: offset} if offset else ends(self.kafka, self.topic))

    def run(self, *arguments: str) -> Answer:
        return run_outboxctl(["-f", str(self.relayed.path), *arguments], ())

    def status(self, lag: int) -> dict[str, dict[str, Any]]:
        """Return the findings of a `status` without history that has seen all servers and this lag."""

        def seen() -> dict[str, Any]:
            found: dict[str, Any] = self.run("--json", "status", "--no-history", "--interval=0.2").document()
            whole = not found["unseen"] and not any("expire" in note for note in found["notes"])
            return found if whole and found["groups"][0]["lag"] == lag else {}

        found = until(seen, f"a lag of {lag}")
        return {found["verdict"]: found} | {one["code"]: one for one in found["findings"]}


def watched_by(new_relayed: NewRelayed, group: str, **config: str) -> Watched:
    kafka = {"defaults": {"partitions": 1, "config": config}, "aggregates": {"order": {}}}
    return Watched(new_relayed(1, archive=True, kafka=kafka, watch={"groups": [group]}))


@pytest.fixture
def watched(new_relayed: NewRelayed, pipeline_name: str) -> Watched:
    return watched_by(new_relayed, pipeline_name)


def test_markers_and_aborted_records_are_not_lag(watched: Watched) -> None:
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


def test_expired_records_are_critical_until_they_are_replayed(watched: Watched) -> None:
    watched.status(lag=0)
    watched.publish(20)
    expire(watched.kafka, watched.topic)
    assert "up to 21 records" in watched.status(lag=0)["records_expired"]["cause"]
    watched.commit()  # the consumer skips them
    found = watched.status(lag=0)["records_expired"]
    assert found["severity"] == "critical"
    [command] = found["next_step"]["commands"]
    step = shlex.split(command)[shlex.split(command).index("replay") :]
    assert watched.run(*step, "--dry-run").code == 0
    assert watched.run("replay", "--since", "2999-01-01", "--reason", "something else").code == 0
    assert "records_expired" in watched.status(lag=0)
    assert watched.run(*step).code == 0
    assert "records_expired" not in watched.status(lag=23)
    assert {arrival(one).header("id") for one in watched.relayed.read()} == set(watched.relayed.written)


@pytest.mark.slow
def test_an_expired_marker_is_no_loss_and_pruned_events_need_consent(watched: Watched) -> None:
    watched.status(lag=0)
    expire(watched.kafka, watched.topic)
    assert "records_expired" not in watched.status(lag=0)
    watched.publish(20)
    expire(watched.kafka, watched.topic)
    assert "records_expired" in watched.status(lag=0)
    with watched.relayed.connect() as conn:
        conn.execute("TRUNCATE outbox_history")
    step = ("replay", "--for-group", watched.group, "--reason", "late")
    refused = watched.run(*step)
    assert (refused.code, "--accept-loss" in refused.err) == (5, True)
    assert "records_expired" in watched.status(lag=0)
    assert watched.run(*step, "--accept-loss").code == 0
    assert "records_expired" not in watched.status(lag=0)


@pytest.mark.parametrize(("policy", "events"), [("delete", 3), ("compact", 4)])
def test_until_never_sets_a_compacted_topic_back(
    new_relayed: NewRelayed, pipeline_name: str, policy: str, events: int
) -> None:
    watched = watched_by(new_relayed, pipeline_name, **{"cleanup.policy": policy})
    with watched.relayed.connect() as conn:
        [(between,)] = conn.execute("SELECT max(occurred_at) + '1 us' FROM outbox_history").fetchall()
        with conn.transaction():
            outbox.add_many(conn, watched.relayed.events(["k0"]))
    watched.relayed.carry(Mode.ARCHIVE)
    done = watched.run("--json", "replay", "--until", between.isoformat(), "--reason", "test")
    assert done.document()["events"] == events


@pytest.mark.slow
def test_only_events_that_kafka_no_longer_has_are_replayed_and_counted(watched: Watched) -> None:
    watched.status(lag=0)
    watched.publish(20)
    expire(watched.kafka, watched.topic)
    expired = set(watched.relayed.written)
    watched.publish(30)
    assert "records_expired" in watched.status(lag=30)
    with watched.relayed.connect() as conn:
        conn.execute("CREATE TABLE backup AS SELECT * FROM outbox_history WHERE position <= 8")
        conn.execute("DELETE FROM outbox_history WHERE position <= 8")
        step = ("--json", "replay", "--for-group", watched.group, "--reason", "late")
        short = watched.run(*step)
        assert (short.code, short.document()["events"]) == (5, 15)
        assert "records_expired" in watched.status(lag=45)
        conn.execute("INSERT INTO outbox_history SELECT * FROM backup")
    rest = watched.run(*step)
    assert (rest.code, rest.document()["events"]) == (0, 8)
    assert "records_expired" not in watched.status(lag=53)
    assert watched.run(*step).document()["events"] == 0
    ids = [arrival(one).header("id") for one in watched.relayed.read()]
    assert sorted(map(str, ids[30:])) == sorted(expired)
