"""A worker, PostgreSQL and a receiver that fails in one way after another."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest
from standardwebhooks import Webhook

from fixtures.consumer import Bench
from fixtures.webhooks import OTHER_SECRET, POLICY, SECRET, Hooks
from outbox_consumers.webhooks import Endpoints, InvalidSignature, verify
from outbox_consumers.webhooks.delivery_policy import ABOUT_A_DAY, TOTAL_LIMIT
from support.harness import PROGRAM
from support.waiting import PATIENCE_SECONDS, until
from support.webhook_receivers import response

ROOT = Path(__file__).parents[3]
DEFAULT_RETRIES = replace(POLICY, retry=ABOUT_A_DAY)


class SkippingClock:
    """A worker clock that jumps ahead to the next retry.

    PostgreSQL's clock cannot be advanced, so the job's due time is reset instead.
    """

    def __init__(self, hooks: Hooks) -> None:
        self.hooks = hooks
        self.skipped = 0.0

    def __call__(self) -> float:
        return time.time() + self.skipped

    def skip_until(self, condition: Callable[[], bool]) -> None:
        def step() -> bool:
            due = "SELECT position, date_part('epoch', due_at - now()) FROM inbox_job WHERE state = 'later'"
            for position, seconds in self.hooks.conn.execute(due).fetchall():
                if seconds > 0:
                    self.skipped += seconds
                    self.hooks.conn.execute(
                        "UPDATE inbox_job SET due_at = now() WHERE position = %s", (position,)
                    )
                    self.hooks.wake()
            return condition()

        until(step)


@pytest.mark.core
def test_webhooks_are_sent_only_for_committed_events_and_have_valid_signatures(hooks: Hooks) -> None:
    hooks.add()
    hooks.add("refunds", events=["Refunded"])
    app, event_id = hooks.app(), uuid4()
    with hooks.conn.transaction(force_rollback=True):
        hooks.publish("rolled back")
    assert [app.publish(hooks.conn, "Paid", {"by": "Zoë"}, id=event_id) for _ in range(2)] == [1, 0]
    hooks.deliver()
    [request] = hooks.receiver.requests
    assert Webhook(SECRET).verify(request.body, request.headers)["data"] == {"by": "Zoë"}
    assert verify(request.headers, request.body, SECRET) == str(event_id)


def test_webhooks_are_signed_with_both_the_old_and_new_secret_during_a_rotation(
    hooks: Hooks, tmp_path: Path
) -> None:
    hooks.add()
    (tmp_path / "new").write_text(OTHER_SECRET + "\n")
    for days in (1, 1, 0):
        hooks.endpoints.rotate("acme", f"${{file:{tmp_path}/new}}", timedelta(days=days))
        assert hooks.app().send_test("acme").delivered
    _, during, after = hooks.receiver.requests
    for secret, request in ((SECRET, during), (OTHER_SECRET, during), (OTHER_SECRET, after)):
        Webhook(secret).verify(request.body, request.headers)
    with pytest.raises(InvalidSignature):
        verify(after.headers, after.body, SECRET)


def test_flask_receiver_applies_a_webhook_once_despite_a_crash_before_responding(
    hooks: Hooks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BILLING_DSN", hooks.dsn)
    hooks.conn.execute((ROOT / "examples/billing.sql").read_bytes())
    program = [sys.executable, str(ROOT / "tests/programs/crashing_receiver.py")]
    with socket.create_server(("127.0.0.1", 0)) as listener, hooks.working():
        hooks.add(url=f"http://127.0.0.1:{listener.getsockname()[1]}/orders")
        hooks.publish({"total": 5}, {"total": 7})
        assert subprocess.call([*program, "crash"], stdin=listener.fileno(), timeout=PATIENCE_SECONDS) == -9
        assert hooks.conn.execute("SELECT total FROM invoice").fetchall() == [(5,)]
        with subprocess.Popen(program, stdin=listener.fileno()) as restarted:
            try:
                until(hooks.drained)
                monkeypatch.setenv("WEBHOOK_SECRETS", OTHER_SECRET)
                assert str(hooks.app().send_test("acme")) == "HTTP 401 no signature matches"
            finally:
                restarted.kill()
    assert hooks.log("status") == [None, 204, 204]
    assert hooks.conn.execute("SELECT total FROM invoice ORDER BY number").fetchall() == [(5,), (7,)]


def test_a_webhook_that_times_out_is_retried_with_the_same_id(hooks: Hooks) -> None:
    hooks.add()
    hooks.receiver.answer = hooks.receiver.hang
    hooks.publish(1)
    with hooks.working(replace(POLICY, timeout=0.5)):
        until(lambda: len(hooks.receiver.requests) > 1)
        hooks.receiver.released.set()
        until(hooks.drained)
    assert hooks.log("detail")[0] == "no response within 0.5 s"
    assert hooks.log("outcome").count("delivered") == 1
    assert len({request.id for request in hooks.receiver.requests}) == 1


def test_a_hanging_webhook_endpoint_does_not_delay_deliveries_to_other_endpoints(hooks: Hooks) -> None:
    hooks.add("hanging")
    hooks.publish(*range(TOTAL_LIMIT + 1), key="")
    hooks.add()
    hooks.publish(*range(20))
    hooks.receiver.answer = lambda request: (
        200 if request.endpoint == "acme" else hooks.receiver.hang(request)
    )
    with hooks.working():
        until(lambda: not hooks.status()["waiting"])
        assert hooks.log("outcome", "hanging") == []
    assert hooks.receiver.data() == list(range(20))
    assert hooks.log("outcome", "hanging") == ["delivered"]


def test_webhooks_are_delivered_in_order_after_an_hour_of_http_500_responses(hooks: Hooks) -> None:
    hooks.add()
    clock = SkippingClock(hooks)
    recovery = clock() + 3600
    hooks.receiver.answer = lambda request: 500 if clock() < recovery else 200
    hooks.publish(1, 2)
    with hooks.working(DEFAULT_RETRIES, clock=clock):
        clock.skip_until(hooks.drained)
    assert hooks.log("status") == [500] * 6 + [200, 200]
    assert hooks.receiver.data() == [1] * 7 + [2]
    first, *_, last, _ = hooks.receiver.requests
    assert verify(last.headers, last.body, SECRET, clock=clock) == first.id
    assert (hooks.status()["state"], hooks.status()["failures"]) == ("active", 0)


@pytest.mark.slow
def test_a_webhook_endpoint_that_keeps_failing_is_suspended(
    hooks: Hooks, caplog: pytest.LogCaptureFixture
) -> None:
    hooks.add()
    hooks.add("other")
    clock = SkippingClock(hooks)
    hooks.receiver.answer = lambda request: 503 if request.endpoint == "acme" else 200
    hooks.publish(1, 2)
    with hooks.working(replace(DEFAULT_RETRIES, suspend_after=32 * 3600), clock=clock):
        clock.skip_until(lambda: hooks.status()["state"] == "suspended")
        failed = hooks.receiver.data()
        hooks.publish(3)
        until(lambda: hooks.receiver.data("other") == [1, 2, 3])
        hooks.receiver.answer = lambda request: 200
        hooks.endpoints.resume("acme")
        until(hooks.drained)
    assert hooks.log("outcome")[:18] == ["retry"] * 17 + ["dead"]
    assert hooks.receiver.data() == [*failed, 2, 3]
    assert "endpoint acme is suspended" in caplog.text


def test_retry_after_header_pauses_all_webhooks_to_an_endpoint_for_at_most_an_hour(hooks: Hooks) -> None:
    hooks.add()
    clock = SkippingClock(hooks)
    hooks.receiver.answer = lambda request: 200 if clock.skipped else response(429, "Retry-After: 999999")
    hooks.publish(1, 2, key="")
    with hooks.working(clock=clock):
        until(lambda: hooks.log("status"))
        assert hooks.conn.execute("SELECT FROM inbox_job WHERE taken = 0").rowcount == 1
        clock.skip_until(hooks.drained)
    assert hooks.log("status") == [429, 200, 200]
    assert 3600 - PATIENCE_SECONDS < clock.skipped <= 3600


def test_http_410_response_disables_the_webhook_endpoint(hooks: Hooks) -> None:
    hooks.add()
    hooks.receiver.answer = lambda request: 410
    hooks.publish(1, 2)
    with hooks.working() as app:
        until(lambda: hooks.status()["state"] == "gone")
        assert app.publish(hooks.conn, "OrderPlaced", 3) == 0
    assert (hooks.receiver.data(), hooks.status()["waiting"]) == ([1], 2)


def test_a_new_url_reactivates_a_webhook_endpoint_disabled_by_http_410(hooks: Hooks) -> None:
    hooks.add()
    hooks.receiver.answer = lambda request: 410
    hooks.publish(1)
    with hooks.working():
        until(lambda: hooks.status()["state"] == "gone")
        hooks.receiver.answer = lambda request: 204
        hooks.add(url=f"{hooks.receiver.url}/new")
        hooks.publish(2)
        until(hooks.drained)
    assert hooks.receiver.data("new") == [1, 2]


def test_a_late_http_410_from_its_old_url_does_not_disable_a_webhook_endpoint(hooks: Hooks) -> None:
    hooks.add()

    def replace_and_refuse(_: object) -> int:
        hooks.receiver.answer = lambda request: 204
        hooks.add(url=f"{hooks.receiver.url}/new")
        return 410

    hooks.receiver.answer = replace_and_refuse
    hooks.publish(1)
    with hooks.working():
        until(lambda: hooks.drained() or hooks.status()["state"] == "gone")
    assert (hooks.status()["state"], hooks.receiver.data("new")) == ("active", [1])


def test_webhooks_are_still_delivered_if_the_old_secret_is_deleted_during_a_rotation(
    hooks: Hooks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A receiver that still expects it causes a retry, not a dead letter."""
    hooks.add()
    monkeypatch.setenv("NEW_SECRET", OTHER_SECRET)
    hooks.endpoints.rotate("acme", "${env:NEW_SECRET}")
    monkeypatch.delenv("WEBHOOK_SECRETS")
    answers = iter([401, 204])
    hooks.receiver.answer = lambda request: next(answers)
    hooks.publish(1)
    hooks.deliver()
    assert hooks.log("outcome") == ["retry", "delivered"]
    last = hooks.receiver.requests[-1]
    Webhook(OTHER_SECRET).verify(last.body, last.headers)


def test_oversized_webhooks_and_those_the_receiver_rejects_become_dead_letters(
    hooks: Hooks, caplog: pytest.LogCaptureFixture
) -> None:
    hooks.add()
    answers = iter(
        [response(422, body=b"x" * 5000), response(400, body=SECRET.encode() + b"\0\xff"), response(200)]
    )
    hooks.receiver.answer = lambda request: next(answers)
    hooks.publish(1, 2, "x" * 300_000, 4)
    hooks.deliver()
    assert hooks.receiver.data() == [1, 2, 4]
    dead = hooks.conn.execute("SELECT error FROM inbox_job WHERE state = 'dead' ORDER BY position")
    long, echoed, large = (error for (error,) in dead)
    assert (long, echoed) == ("HTTP 422 " + "x" * 1024, "HTTP 400 whsec_***\\x00\ufffd")
    assert "max_bytes is 262,144" in large
    assert SECRET not in f"{caplog.text}{hooks.log('detail')}"


def test_webhook_worker_prunes_old_attempt_logs_and_delivered_webhooks(hooks: Hooks) -> None:
    hooks.add()
    hooks.publish(1, 2)
    hooks.deliver()
    hooks.conn.execute("UPDATE inbox_webhook_attempt SET at = at - interval '4 days' WHERE position = 1")
    hooks.conn.execute("UPDATE inbox_job SET ended_at = ended_at - interval '4 days' WHERE position = 1")
    with hooks.working():
        until(lambda: hooks.log("position") == [2])
        until(lambda: hooks.conn.execute("SELECT position FROM inbox_job").fetchall() == [(2,)])


def test_removing_a_webhook_endpoint_also_deletes_webhooks_queued_concurrently(hooks: Hooks) -> None:
    """Such a job would go to whoever gets the endpoint's name next."""
    hooks.add()
    with psycopg.connect(hooks.dsn, autocommit=True) as other, ThreadPoolExecutor() as threads:
        blocked = "SELECT FROM unnest(pg_blocking_pids(%s))", (other.info.backend_pid,)
        with hooks.conn.transaction():
            hooks.publish(1)
            removal = threads.submit(Endpoints(other).remove, "acme")
            until(lambda: removal.done() or hooks.conn.execute(*blocked).rowcount)
        removal.result()
    assert hooks.conn.execute("SELECT FROM inbox_job").rowcount == 0


def test_publishing_a_webhook_is_not_blocked_by_an_endpoint_removal(hooks: Hooks, tmp_path: Path) -> None:
    hooks.add()
    hooks.add("other")
    hooks.publish(1)
    hooks.conn.execute("SET lock_timeout = '2s'")
    (tmp_path / "dsn").write_text(hooks.dsn)
    command = ["webhooks", "remove", "acme", "--yes", "--dsn", f"@{tmp_path}/dsn"]
    with ThreadPoolExecutor() as threads, psycopg.connect(hooks.dsn) as slow:
        slow.execute("SELECT FROM inbox_job FOR UPDATE")  # the deletion takes as long as this transaction
        removal = threads.submit(subprocess.call, [PROGRAM, *command])
        waits = "SELECT FROM pg_stat_activity WHERE %s = ANY (pg_blocking_pids(pid))", [slow.info.backend_pid]
        until(lambda: removal.done() or hooks.conn.execute(*waits).rowcount)
        assert hooks.app().publish(hooks.conn, "OrderPlaced", 2) == 1
    assert removal.result() == 0
    assert hooks.conn.execute("SELECT topic FROM inbox_job").fetchall() == [("other",), ("other",)]


@pytest.mark.slow
def test_a_kafka_event_is_sent_once_to_each_subscribed_webhook_endpoint(bench: Bench, hooks: Hooks) -> None:
    hooks.add()
    hooks.add("refunds", events=["Refunded"])
    first = bench.send(1)
    bench.send(1, id=first)
    bench.send(b"not JSON")
    bench.send(2, kind="Nul\0")
    bench.send(3, kind="Refunded")
    bench.flush()
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
    with ThreadPoolExecutor() as threads, hooks.working(kafka=kafka, topics=[bench.topic]) as app:
        receiver = threads.submit(app.receive)
        until(lambda: receiver.done() or (hooks.receiver.data("refunds") and hooks.drained()))
    receiver.result()
    assert (hooks.receiver.data(), hooks.receiver.data("refunds")) == ([1, 2, 3], [3])
    assert hooks.log("event_id")[0] == first
    assert hooks.conn.execute("SELECT payload FROM inbox_dead_letter").fetchall() == [(b"not JSON",)]
