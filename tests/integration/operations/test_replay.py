"""`outboxctl replay` publishes retained events again, the same records, and says why in its log."""

from __future__ import annotations

import json
from collections import Counter
from datetime import UTC, datetime
from uuid import UUID

import pytest

from conformance.publishers import _arrived
from fixtures.relay import Relayed
from outbox_connectors.errors import UsageError
from outbox_pipeline.events import replay
from outbox_pipeline.events.replay import Selection
from outbox_pipeline.live_pipeline import Pipeline


def again(relayed: Relayed, selection: Selection, reason: str) -> int:
    with relayed.site.admin() as conn:
        return replay.replay(Pipeline(conn, relayed.definition), selection, reason)


@pytest.mark.slow
def test_replay_selects_events_by_id_aggregate_or_time_and_logs_the_reason(relayed: Relayed) -> None:
    relayed.write(100, keys=10)
    relayed.carry()
    some = [event_id for event_id, (aggregate, _) in relayed.written.items() if aggregate == "order k3"]
    assert len(some) == 10
    with pytest.raises(UsageError, match="no events are selected"):
        again(relayed, Selection(), "none")
    with pytest.raises(UsageError, match="needs a reason"):
        again(relayed, Selection(aggregate_type="order"), " ")
    done = relayed.run("--json", "replay", "--aggregate", "order", "k3", "--reason", "x", "--dry-run")
    assert json.loads(done.out)["events"] == 10
    done = relayed.run("replay", "--id", some[0], "--id", some[1], "--reason", "billing lost two")
    assert "2 events published again" in done.out, done.err
    k3 = Selection(aggregate_type="order", aggregate_id="k3")
    assert again(relayed, k3, "all of k3") == 10
    assert again(relayed, Selection(since=datetime(2999, 1, 1, tzinfo=UTC)), "nothing") == 0
    assert again(relayed, Selection(ids=[UUID(int=7)]), "unknown") == 0
    arrived = [_arrived(message) for message in relayed.read()]
    by_id: dict[bytes | None, set[object]] = {}
    for one in arrived:
        by_id.setdefault(one.record.headers[0][1], set()).add((one.record, one.partition))
    assert all(len(records) == 1 for records in by_id.values())  # the same bytes, the same partition
    times = Counter(one.record.headers[0][1] for one in arrived)
    assert times[some[0].encode()] == 3
    assert times[some[5].encode()] == 2
    with relayed.connect() as conn:
        log = conn.execute("SELECT reason, selection, events FROM outbox_replay ORDER BY id").fetchall()
    assert [(reason, events) for reason, _, events in log] == [
        ("billing lost two", 2),
        ("all of k3", 10),
        ("nothing", 0),
        ("unknown", 0),
    ]
    assert "aggregate order k3" in log[1][1]


@pytest.mark.usefixtures("stack")  # without a relay, replay reads the connector from Kafka Connect
def test_replay_reads_the_outbox_table_when_the_relay_is_not_yet_the_publisher(relayed: Relayed) -> None:
    """This is the state after a connector has lost its slot, if the relay's tables were prepared."""
    with relayed.connect() as conn:
        conn.execute("DELETE FROM outbox_publisher")
    relayed.write(5)
    done = relayed.run("--json", "replay", "--since", "2020-01-01T00:00:00Z", "--reason", "x", "--dry-run")
    assert json.loads(done.out)["events"] == 5, done.err


def test_replay_command_fails_if_one_of_the_event_ids_is_unknown(relayed: Relayed) -> None:
    relayed.write(1)
    relayed.carry()
    relayed.write(1)
    (known, waiting), unknown = relayed.written, str(UUID(int=7))

    for wrong, *options in ([unknown], [waiting], [unknown, "--id", known], [unknown, "--dry-run"]):
        failed = relayed.run("--json", "replay", "--reason", "test", "--id", wrong, *options)
        error = str(failed.document()["error"])
        assert (failed.code, wrong in error, known in error) == (1, True, False)
    assert len(relayed.read()) == 1

    done = relayed.run("replay", "--reason", "test", "--id", known, "--id", known.upper())
    assert (done.code, len(relayed.read())) == (0, 2)
