"""The relay's decisions: shares of stripes, retries and their time limits, whom a refusal is about."""

from __future__ import annotations

import random
import time
from concurrent.futures import Future
from unittest import mock

import pytest
from confluent_kafka import KafkaError

from outbox_connectors.errors import Failed
from outbox_connectors.record import Record, Row
from outbox_pipeline.destinations.kafka.outages import TimeLimit
from outbox_pipeline.destinations.kafka.producers import count_fitting, fault_of, size_of
from outbox_pipeline.destinations.protocol import BrokenRows, Fault, ProgressRecord
from outbox_pipeline.relay.health import SILENT_SECONDS, MonitoredRelay, WorkerReport
from outbox_pipeline.relay.history_columns import can_store
from outbox_pipeline.relay.other_databases import find_others
from outbox_pipeline.relay.refusals import LONGEST_SECONDS, TypeRetry, choose_dead_letters
from outbox_pipeline.relay.settings import MAX_WORKER_BYTES, OnPoison
from outbox_pipeline.relay.stripes import Batch, OwnedStripe, is_within_budget, moves
from outbox_pipeline.relay.wakeup import PollingDelay
from outbox_pipeline.servers.postgres.row_format import RowFormat

ROW = Row("id", "order", "42", "OrderPlaced", "1", "{}", "2026-11-29 12:00:00+00", None, None, None, None)


@pytest.mark.parametrize(("stripes", "workers"), [(8, 1), (8, 2), (8, 3), (8, 4), (8, 8), (8, 12), (16, 5)])
def test_relay_workers_converge_on_an_even_share_of_the_outbox(stripes: int, workers: int) -> None:
    rng = random.Random(stripes * workers)
    owned: list[set[int]] = [set() for _ in range(workers)]
    owned[0] = set(range(stripes))
    for _ in range(4):
        for mine in owned:
            held = set().union(*owned)
            todo = moves(stripes, workers, mine=mine, held=held, rng=rng)
            assert not (todo.release and todo.take)
            mine -= set(todo.release)
            mine |= set(todo.take)
    assert sorted(stripe for mine in owned for stripe in mine) == list(range(stripes))
    assert max(map(len, owned)) <= -(-stripes // workers)


def test_a_single_relay_worker_takes_over_all_unowned_work() -> None:
    todo = moves(8, 1, mine=(), held=(3, 4), rng=random.Random(1))
    assert sorted(todo.take) == [0, 1, 2, 5, 6, 7]


def test_background_batches_do_not_count_toward_the_relay_memory_limit() -> None:
    batches = [Batch(mock.Mock(), [ROW], Future(), MAX_WORKER_BYTES // 2) for _ in range(2)]
    stripes = [OwnedStripe(number, batches=[batch]) for number, batch in enumerate(batches)]
    assert (is_within_budget(stripes[:1]), is_within_budget(stripes)) == (True, False)

    batches[0].in_background = True
    assert is_within_budget(stripes)


def test_a_relay_request_times_out_only_while_kafka_responds_to_other_requests() -> None:
    assert not TimeLimit(responded_at=6).is_exceeded(0, 0, now=9)
    assert TimeLimit(responded_at=6).is_exceeded(0, 0, now=11)
    assert not TimeLimit(responded_at=6, failed_at=8).is_exceeded(0, 0, now=1000)
    assert not TimeLimit(responded_at=101, failed_at=100).is_exceeded(0, 0, now=105)


@pytest.mark.parametrize(("seconds", "repeats"), [(2, 0), (9, 0), (12, 1), (25, 2), (55, 3), (150, 4)])
def test_relay_timeout_grows_until_a_slow_broker_can_confirm(seconds: int, repeats: int) -> None:
    limit = TimeLimit(responded_at=1e9)
    given_up = [limit.is_exceeded(0, failures, now=seconds) for failures in range(10)]
    assert given_up.index(False) == repeats


@pytest.mark.parametrize(
    ("wide", "narrow"),
    [
        ("bigint", "integer"),
        ("text", "character varying(30)"),
        ("character varying(200)", "character varying(30)"),
    ],
)
def test_a_wider_column_type_can_store_a_narrower_one_but_not_the_reverse(wide: str, narrow: str) -> None:
    assert (can_store(wide, narrow), can_store(narrow, wide)) == (True, False)


@pytest.mark.parametrize("size", [1, 2, 3, 7, 1000])
def test_relay_bisects_a_rejected_batch_to_isolate_the_bad_row(size: int) -> None:
    for poison in {0, size // 2, size - 1}:
        left, retry, sent, rounds = list(range(size)), TypeRetry(), [], 0
        while left:
            rounds += 1
            batch = left[: len(retry.select([ROW] * len(left)))]
            if poison not in batch:
                sent += batch
                left = left[len(batch) :]
                retry = retry.confirmed(len(batch), 0.0) or TypeRetry()
            elif len(batch) == 1:
                left, retry = left[1:], TypeRetry()
            else:
                retry = retry.refused(Fault.ROW, len(batch), 0.0)
        assert sent == [at for at in range(size) if at != poison]
        assert rounds <= 25


@pytest.mark.parametrize(
    ("code", "fault"),
    [
        (KafkaError.MSG_SIZE_TOO_LARGE, Fault.ROW),
        (KafkaError.INVALID_RECORD, Fault.ROW),
        (KafkaError.TOPIC_AUTHORIZATION_FAILED, Fault.TOPIC),
        (KafkaError.UNKNOWN_TOPIC_OR_PART, Fault.TOPIC),
        (KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, Fault.OTHER),
        (KafkaError.INVALID_PRODUCER_ID_MAPPING, Fault.OTHER),
        (KafkaError.NOT_ENOUGH_REPLICAS, Fault.OTHER),
    ],
)
def test_a_kafka_error_is_classified_by_whether_the_row_or_the_topic_caused_it(
    code: int, fault: Fault
) -> None:
    assert fault_of(code) is fault


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({}, ""),
        ({"payload": None}, ""),
        ({"aggregate_id": None}, "aggregate_id is NULL"),
        ({"aggregate_id": ""}, "aggregate_id is empty"),
        ({"occurred_at": None}, "occurred_at is NULL"),
        ({"aggregate_type": "a/b"}, "aggregate_type 'a/b' cannot be part of a topic name"),
        ({"aggregate_type": ".."}, "aggregate_type '..' cannot be part of a topic name"),
        ({"aggregate_type": ""}, "aggregate_type '' cannot be part of a topic name"),
    ],
)
def test_relay_explains_why_an_invalid_row_is_undeliverable(change: dict[str, str | None], why: str) -> None:
    assert RowFormat.why_undeliverable(Row(**{**ROW._asdict(), **change})) == (why or None)


def test_relay_slightly_overestimates_the_size_of_a_kafka_record() -> None:
    made = Record("t", b"key", b"v" * 100, (("id", b"x" * 36), ("headers", None)))
    assert 100 + 3 + 2 + 36 + 7 < size_of(made) < 300


@pytest.mark.parametrize(
    ("sizes", "count"), [([300, 300], 2), ([300, 300, 300], 2), ([5000, 1], 1), ([1, 5000], 1)]
)
@pytest.mark.parametrize("limit", ["batch.size", "message.max.bytes"])
def test_relay_batches_only_as_many_records_as_fit_into_one_kafka_request(
    sizes: list[int], count: int, limit: str
) -> None:
    config = {"batch.size": 1_000_000, "message.max.bytes": 1_000_000, limit: "1500"}
    assert count_fitting([Record("t", b"", b"v" * size, ()) for size in sizes], config) == count


def test_relay_backs_off_increasingly_when_a_topic_keeps_failing() -> None:
    owned, now, waits = OwnedStripe(0, retries={"order": TypeRetry()}), 100.0, []
    for _ in range(10):
        owned.retries["order"] = owned.retries["order"].refused(Fault.TOPIC, 1, now)
        assert owned.held_types() == {"order"}
        before = now
        while owned.due_type(now) is None:
            now += 0.25
        waits.append(now - before)
    assert waits[0] == 0.25
    assert waits[-1] == LONGEST_SECONDS
    assert waits == sorted(waits)


def test_an_idle_relay_worker_polls_every_two_seconds() -> None:
    pace = PollingDelay()
    for _ in range(30):
        pace.missed()
    assert pace.seconds == 2.0
    pace.found()
    assert pace.seconds <= 0.01


@pytest.mark.parametrize(
    ("silent_seconds", "database", "alive", "healthy"),
    [(0, True, True, True), (0, False, True, False), (SILENT_SECONDS + 1, True, False, False)],
)
def test_relay_liveness_check_fails_for_a_hung_worker_but_not_for_a_database_outage(
    silent_seconds: float, database: bool, alive: bool, healthy: bool
) -> None:
    report = WorkerReport(came_round_at=time.monotonic() - silent_seconds, database=database)
    health = MonitoredRelay("shop", 1, lambda: [report]).health()
    assert (health.alive, health.healthy) == (alive, healthy)


@pytest.mark.parametrize(
    ("stripes", "others"),
    [
        pytest.param(["111", "11"], "", id="alone"),
        pytest.param(["2211", "21"], "", id="after a failover"),
        pytest.param(["1122"], "", id="on a server that has been replaced"),
        pytest.param(["2121"], "2", id="two databases"),
        pytest.param(["111", "11211"], "2", id="one short run on a copy"),
        pytest.param(["4121", "131"], "23", id="three databases"),
        pytest.param(["222"], None, id="our records do not arrive"),
        pytest.param([], None, id="no records"),
    ],
)
def test_relay_detects_other_databases_publishing_to_the_same_topics(
    stripes: list[str], others: str | None
) -> None:
    records = [[ProgressRecord(int(one), one, at) for at, one in enumerate(ids)] for ids in stripes]
    assert find_others(1, records) == (None if others is None else {int(one): one for one in others})


@pytest.mark.parametrize(("returned", "repair"), [(ROW.id, "bind a queue"), ("other", "correct or delete")])
def test_relay_error_suggests_binding_a_queue_only_if_rabbitmq_could_not_route_the_event(
    returned: str, repair: str
) -> None:
    with pytest.raises(Failed, match=repair):
        choose_dead_letters(BrokenRows([(ROW, "a cause")], {returned}), OnPoison.STOP)
