"""A consumer whose database goes back in time says so, and the command that it logs repairs it."""

from __future__ import annotations

import logging
import re
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import ModuleType

import pytest
from psycopg.conninfo import make_conninfo

from fixtures.consumer import Bench, running
from outbox_consumers import Consumer
from outbox_consumers.errors import InboxUnusable
from outbox_consumers.loop import recent_commits
from support.database_copies import physical_copy
from support.named_application import ApplicationCommands
from support.waiting import until

END_SESSIONS = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
    "WHERE datname = current_database() AND application_name LIKE 'outbox consumer%%'"
)


def send(bench: Bench, numbers: range, age: timedelta = timedelta(0)) -> None:
    for number in numbers:
        bench.send({"n": number}, key=str(number % 7), at=datetime.now(UTC) - age)
    bench.flush()


def logged_step(app: Consumer, caplog: pytest.LogCaptureFixture) -> str:
    def reports() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.levelno == logging.CRITICAL]

    [report] = until(reports, "the report of the loss")
    health = app.health()
    assert (health.alive, health.healthy, health.problem) == (True, False, report)
    [step] = re.findall("`(.*)`", report)
    return str(step)


def as_billing_app(app: Consumer, monkeypatch: pytest.MonkeyPatch) -> Consumer:
    module = ModuleType("billing")
    vars(module)["app"] = app
    monkeypatch.setitem(sys.modules, "billing", module)
    return app


@pytest.mark.slow
def test_consumer_detects_commits_lost_in_a_failover_and_logs_a_working_fix(
    bench: Bench, on_app: ApplicationCommands, caplog: pytest.LogCaptureFixture
) -> None:
    """The lost records are older than those before them, as when a partition was behind."""
    address = [bench.dsn]
    app = as_billing_app(bench.applying(dsn=lambda: address[0], concurrency=4), on_app.monkeypatch)
    send(bench, range(100))
    with running(app):
        until(lambda: app.counters.processed == 100)
        with physical_copy(bench.database) as copy:
            send(bench, range(100, 150), age=timedelta(hours=3))
            until(lambda: app.counters.processed == 150)
            address[0] = make_conninfo(bench.dsn, port=copy.port)
            promoted = replace(bench, database=replace(bench.database, conninfo=address[0]))
            bench.query(END_SESSIONS)
            send(bench, range(150, 170))
            step = logged_step(app, caplog)
            app.stop()
            until(lambda: not app.health().alive)
            assert len(promoted.effects()) == 100

            on_app(promoted.applying(), step)
            with running(promoted.applying(concurrency=4)):
                until(lambda: len(promoted.effects()) >= 170)
            promoted.applied_once()
            promoted.applied_in_order()


def test_consumer_detects_a_database_restore_even_if_its_connection_stays_open(
    bench: Bench, on_app: ApplicationCommands, caplog: pytest.LogCaptureFixture
) -> None:
    """As behind a pooler. The restored inbox has none of the commits of this process."""
    on_app.monkeypatch.setattr(recent_commits, "LOOK_SECONDS", 0.1)
    app = as_billing_app(bench.applying(), on_app.monkeypatch)
    send(bench, range(10))
    with running(app):
        until(lambda: app.counters.processed == 10)
        bench.run(
            "ALTER TABLE inbox RENAME TO replaced; CREATE TABLE inbox (LIKE replaced INCLUDING ALL); "
            "TRUNCATE effect, inbox_group"
        )
        step = logged_step(app, caplog)

    caplog.clear()
    send(bench, range(10, 12))
    with running(as_billing_app(bench.applying(id_retention="forever"), on_app.monkeypatch)) as restarted:
        assert logged_step(restarted, caplog) == step
    assert bench.effects() == []

    too_late = f"outboxctl rewind billing:app --to {datetime.now(UTC).isoformat()}"
    assert "without the events in between" in on_app(bench.applying(), too_late, code=2)
    on_app(bench.applying(id_retention="forever"), step)
    with running(bench.applying(id_retention="forever")):
        until(lambda: len(bench.effects()) >= 12)
    bench.applied_once()


def test_error_for_a_vanished_inbox_table_suggests_rewinding_after_a_restore(bench: Bench) -> None:
    app = bench.app()
    app.handler("Placed")(lambda conn, event: bench.run("DROP TABLE inbox"))
    send(bench, range(1))
    with pytest.raises(InboxUnusable, match=r"vanished.*restored.*outboxctl rewind"):
        app.run()


def test_reconnecting_after_deliberate_id_deletion_is_not_reported_as_data_loss(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_commits, "LOOK_SECONDS", 0.0)
    send(bench, range(10))
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed == 10)
        bench.run("DELETE FROM inbox")
        send(bench, range(10, 11))  # it is begun after a look that followed the deletion
        until(lambda: app.counters.processed == 11)
        bench.query(END_SESSIONS)
        send(bench, range(11, 20))
        until(lambda: len(bench.effects()) == 20 and app.health().healthy)
    bench.applied_once()
