"""The durable inbox without a server: order of jobs, jobs in progress, invalid arguments."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from uuid_utils.compat import uuid7

from outbox_consumers import Event
from outbox_consumers.durable import DurableInbox, Job
from outbox_consumers.durable.jobs import LeasedJob, columns
from outbox_consumers.durable.lease import JobAttempt, JobsInProgress
from outbox_consumers.errors import UsageError
from outbox_consumers.handlers.routes import Route
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.inbox.key_order import place_jobs, queue_of


def leased(position: int) -> LeasedJob:
    return LeasedJob(position, 1, 0, False, 0, Event("Work", key="k"))


# -- Queues --------------------------------------------------------------------------------------------


def place(new, heads, locked):
    """Place new jobs that could all be locked."""
    return place_jobs(new, heads, {position: False for position, _ in new} | locked)


def test_a_new_job_that_is_being_cancelled_holds_back_only_the_later_jobs_of_its_key() -> None:
    decided = place_jobs([(1, b"a"), (2, b"a"), (3, b"b"), (4, b"a")], {}, dict.fromkeys((1, 3, 4), False))
    assert (decided.heads, decided.behind) == ([1, 3], [])


def test_the_first_inbox_job_in_an_empty_queue_becomes_the_next_to_run() -> None:
    decided = place([(1, b"a"), (2, b"b"), (3, b"a")], {}, {})
    assert decided.heads == [1, 2]
    assert decided.behind == [3]


def test_new_inbox_jobs_are_set_to_waiting_only_if_the_first_job_in_line_is_locked() -> None:
    decided = place(
        [(5, b"locked"), (6, b"ending"), (7, b"locked")], {b"locked": 1, b"ending": 2}, {1: False}
    )
    assert decided.heads == []
    assert decided.behind == [5, 7]


def test_an_older_inbox_job_moves_to_the_front_unless_a_worker_holds_the_first_job() -> None:
    new = [(1, b"idle"), (2, b"leased"), (3, b"idle"), (4, b"leased")]
    decided = place(new, {b"idle": 8, b"leased": 9}, {8: False, 9: True})
    assert (decided.heads, decided.behind) == ([1], [8, 3, 4])


@given(
    st.lists(st.sampled_from([b"a", b"b", b"c", b"d"]), max_size=30),
    st.dictionaries(st.sampled_from([b"a", b"b", b"c"]), st.integers(-9, -1)),
    st.dictionaries(st.integers(-9, -1), st.booleans()),
)
def test_an_inbox_job_queue_never_has_two_jobs_ready_to_run_at_once(
    queues: list[bytes], heads: dict[bytes, int], locked: dict[int, bool]
) -> None:
    new = list(enumerate(queues, start=1))
    decided, queue = place(new, heads, locked), dict(new)
    made = [queue[position] for position in decided.heads]
    assert len(made) == len(set(made))
    assert not set(made) & set(heads)
    for position in decided.behind:
        assert queue[position] in made or heads[queue[position]] in locked
    assert len(decided.heads) + len(decided.behind) == sum(
        1 for name in queues if name not in heads or heads[name] in locked
    )


def test_job_queue_name_is_derived_from_topic_and_key() -> None:
    assert queue_of(Event("Work", key="")) is None
    assert queue_of(Event("Work", key="k", topic="orders")) == b"orders\0k"
    long_one, other = ("x" * 300, "x" * 301)
    assert len(queue_of(Event("Work", key=long_one)) or b"") == 32
    assert queue_of(Event("Work", key=long_one)) != queue_of(Event("Work", key=other))


# -- Jobs ----------------------------------------------------------------------------------------------


def test_a_job_is_converted_to_the_expected_table_row() -> None:
    job = Job(
        "Work", {"n": 1}, key="k", id=(one := uuid7()), priority=3, run_at=datetime(2026, 1, 1, tzinfo=UTC)
    )
    row: dict[str, Any] = columns(None, "billing", [job.event()], [job])
    assert row["queues"] == [b"\0k"]
    assert row["priorities"] == [3]
    assert row["due"] == [job.run_at]
    assert row["types"] == ["Work"]
    assert row["payloads"] == [b'{"n": 1}']
    assert one.bytes in row["ids"]


@pytest.mark.parametrize(
    "wrong",
    [{"type": ""}, {"type": "a\0b"}, {"priority": 1 << 15}, {"key": 5}, {"run_at": datetime(2026, 1, 1)}],
)
def test_creating_an_inbox_job_with_invalid_fields_raises_a_usage_error(wrong: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        Job(**({"type": "Work"} | wrong))


def test_a_job_without_an_id_gets_a_new_id_each_time() -> None:
    job = Job("Work")
    assert job.event().id != job.event().id


@pytest.mark.parametrize(
    "wrong",
    [
        {"lease": 0.5},
        {"grace": -1},
        {"retention": timedelta(-1)},
        {"retention": 60},
        {"name": ""},
        {"name": "a\0"},
    ],
)
def test_invalid_settings_of_a_durable_inbox_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        DurableInbox(**({"name": "billing"} | wrong))


def test_durable_inbox_rejects_incomplete_configuration_with_a_usage_error() -> None:
    with pytest.raises(UsageError, match=r"bootstrap\.servers"):
        DurableInbox("billing", topics=["orders"])
    with pytest.raises(UsageError, match="no topics"):
        DurableInbox("billing").receive()
    with pytest.raises(UsageError, match="no handlers"):
        DurableInbox("billing").run()
    with pytest.raises(UsageError, match="at least one"):
        DurableInbox("billing").run(workers=0)


# -- In progress ---------------------------------------------------------------------------------------


def test_a_worker_does_not_start_inbox_jobs_that_were_returned_to_the_queue() -> None:
    jobs = JobsInProgress()
    attempts = [JobAttempt(leased(n), Route("Work", print), worker=1) for n in range(3)]
    jobs.add([attempt.job for attempt in attempts], 9.0)
    assert jobs.stalled_seconds(10.0) == 0
    assert jobs.try_begin(attempts[0], 10.0)
    assert (jobs.stalled_seconds(10.5), jobs.stalled_seconds(11.0)) == (0.5, 1.0)
    assert [j.position for j in jobs.take_waiting()] == [1, 2]
    assert not jobs.try_begin(attempts[1], 11.0)
    jobs.end(attempts[0], 12.0)
    assert (jobs.running(), attempts[0].seconds) == ([], 2.0)


def test_handled_inbox_jobs_are_collected_only_once_to_be_marked_as_done() -> None:
    jobs = JobsInProgress()
    jobs.add_handled(leased(1))
    jobs.add_handled(leased(2))
    assert [j.position for j in jobs.take_handled()] == [1, 2]
    assert jobs.take_handled() == []


def test_the_estimated_duration_of_a_handler_falls_slowly_after_one_slow_call() -> None:
    route = Route("Work", print)
    assert route.seconds == float("inf")
    route.note_duration(0.001)
    assert route.seconds == 0.001
    route.note_duration(1.0)
    for _ in range(40):
        route.note_duration(0.001)
        assert route.seconds > 0.01
    for _ in range(40):
        route.note_duration(0.001)
    assert route.seconds == 0.001


# -- Names ---------------------------------------------------------------------------------------------


def test_index_names_for_long_inbox_table_names_are_unique_and_fit_the_postgres_limit() -> None:
    one, other = "s." + "x" * 60 + "1", "s." + "x" * 60 + "2"
    names = [*schema.index_names(one), *schema.index_names(other), *schema.index_names("inbox")]
    assert len(names) == len(set(names))
    assert all(len(name.encode()) < 64 for name in names)
    assert schema.index_names("inbox")[0] == "inbox_job_ready"
    assert len(job_tables.channel("x" * 100, "y" * 100)) < 64
