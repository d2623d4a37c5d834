"""A loss stays a finding until it is undone or written off, wherever it is looked at."""

from __future__ import annotations

import shlex
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest
from psycopg import sql

from outbox_connectors.errors import ExitCode
from outbox_pipeline import live_pipeline, outbox
from outbox_pipeline.auditing import audit
from outbox_pipeline.auditing.audit import AuditReport
from outbox_pipeline.servers.state import gap_table
from outbox_pipeline.servers.state.gap_table import Gap
from support.erasing import DISABLE_TRIGGER
from support.harness import Pipeline, next_step_of, run_outboxctl
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [pytest.mark.stack, pytest.mark.slow]


@pytest.fixture
def pipeline(own_pipeline: Pipeline) -> Pipeline:
    """A pipeline that delivers."""
    applied = own_pipeline.run("apply", "--no-wait")
    assert applied.code == 0, applied.err
    return own_pipeline


def add(conn: psycopg.Connection[Any], number: int, *, keep: bool = True) -> None:
    outbox.add(
        conn,
        aggregate_type="order",
        aggregate_id=f"k{number % 7}",
        event_type="Counted",
        payload={"n": number},
        keep=keep,
    )
    conn.commit()


@contextmanager
def writer(pipeline: Pipeline, *, pause: float = 0.05) -> Iterator[list[int]]:
    """Write an event about every `pause` seconds for the length of a block."""
    stop, written = threading.Event(), [0]

    def write() -> None:
        with psycopg.connect(pipeline.site.database.conninfo) as conn:
            while not stop.wait(pause):
                written[0] += 1
                add(conn, written[0])

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield written
    finally:
        stop.set()
        thread.join()


def gaps(pipeline: Pipeline) -> tuple[Gap, ...]:
    with pipeline.site.admin() as conn:
        return gap_table.read_open_gaps(conn, pipeline.site.definition)


def books(pipeline: Pipeline, seconds: float = PATIENCE_SECONDS) -> AuditReport:
    with pipeline.site.admin() as conn:
        return audit.audit(live_pipeline.Pipeline(conn, pipeline.site.definition), settle_seconds=seconds)


def status(pipeline: Pipeline) -> dict[str, Any]:
    found: dict[str, Any] = pipeline.run("--json", "status", "--no-history", "--interval", "0.5").document()
    return found


def keys(found: dict[str, Any]) -> set[str]:
    return {found["verdict"], *(finding["code"] for finding in found["findings"])}


def written_rows(pipeline: Pipeline, written: list[int], more: int) -> None:
    until_number = written[0] + more
    until(lambda: written[0] >= until_number, f"{more} more rows are written")


def follow(pipeline: Pipeline, step: str) -> None:
    """Do literally what a next step says."""
    for command in step.split("&&"):
        words = shlex.split(command, comments=True)
        assert words[0] == "outboxctl"
        done = run_outboxctl(words[1:], pipeline.secrets())
        assert done.code == ExitCode.OK, done.err


def drop_publication(pipeline: Pipeline) -> None:
    pipeline.sql("DROP PUBLICATION {publication}")


def create_publication(pipeline: Pipeline) -> None:
    name = sql.Identifier(pipeline.site.definition.postgres.publication)
    with pipeline.site.database.connect() as conn:
        conn.execute(sql.SQL("CREATE PUBLICATION {} FOR TABLE outbox WITH (publish = 'insert')").format(name))


def test_events_lost_while_the_publication_was_dropped_are_reported_and_recovered(pipeline: Pipeline) -> None:
    """60 of some hundred events are in no topic, and nothing else shows it any more."""
    with writer(pipeline) as written:
        written_rows(pipeline, written, 40)
        assert books(pipeline).missing == 0
        drop_publication(pipeline)
        written_rows(pipeline, written, 61)
        create_publication(pipeline)
        assert books(pipeline).missing >= 60
        found = status(pipeline)
        assert (found["verdict"], found["severity"]) == ("events_missing", "critical")
        assert "in any topic" in pipeline.run("plan").err
        plan = pipeline.run("--json", "recover", "--dry-run").document()
        assert (plan["code"], plan["broken"]) == ("events_missing", False)
        follow(pipeline, next_step_of(found).command_line)
        assert "events_missing" not in keys(status(pipeline))
    report = books(pipeline)
    assert (report.written, report.missing, report.duplicated) == (written[0], 0, 0)
    assert "in any topic" not in pipeline.run("plan").err


def test_the_suggested_command_recovers_all_events_when_the_publication_is_missing(
    pipeline: Pipeline,
) -> None:
    """Apply, then recover, with nobody watching but the commands themselves."""
    with writer(pipeline) as written:
        written_rows(pipeline, written, 20)
        assert books(pipeline).missing == 0
        drop_publication(pipeline)
        written_rows(pipeline, written, 30)
        found = status(pipeline)
        assert found["verdict"] == "publication_missing"
        follow(pipeline, next_step_of(found).command_line)
        assert "events_missing" not in keys(status(pipeline))
    assert books(pipeline).missing == 0
    assert gaps(pipeline) == ()


def test_events_written_during_an_audit_are_not_reported_as_unexpected(pipeline: Pipeline) -> None:
    """Recover and audit beside a writer: every record without a row had its row written meanwhile."""
    with writer(pipeline, pause=0.005) as written:
        written_rows(pipeline, written, 200)
        name = pipeline.site.definition.connect.connector
        with pipeline.client() as client:
            client.stop(name)
            until(lambda: (status := client.status(name)) is not None and status.stopped, "it is stopped")
        until(lambda: dropped(pipeline), "the slot is dropped")
        written_rows(pipeline, written, 200)
        done = pipeline.run("--json", "recover")
        assert done.code == ExitCode.OK, done.err
        first = done.document()
        second = pipeline.run("--json", "audit").document()
    assert (first["audit"]["missing_count"], first["audit"]["unexpected"]) == (0, 0)
    assert (second["missing_count"], second["unexpected"]) == (0, 0)
    report = books(pipeline)
    assert (report.missing, report.unexpected, report.written) == (0, 0, written[0])


def dropped(pipeline: Pipeline) -> bool:
    """Drop the slot once its connector has let go of it."""
    with suppress(psycopg.errors.ObjectInUse):
        pipeline.sql("SELECT pg_drop_replication_slot({slot})")
        return True
    return False


def test_only_a_complete_audit_clears_a_recorded_period_of_possible_event_loss(pipeline: Pipeline) -> None:
    """Not while a transaction is open that may have written in it, and no gap that asks for a repair."""
    definition = pipeline.site.definition
    with pipeline.site.admin() as conn:
        with psycopg.connect(pipeline.site.database.conninfo) as other:
            other.execute("SELECT pg_current_xact_id()")
            gap = Gap("publication_missing", "publication x was missing")
            shown = replace(gap, id=gap_table.record(conn, definition, gap))
            assert [one.scope for one in gaps(pipeline)] == [shown.scope]
            gap_table.record(conn, definition, gap)  # the fault has come back since it was shown
            late = pipeline.run("write-off", "--scope", str(shown.scope), "--reason", "late")
            assert late.code == ExitCode.REFUSED
            assert len(books(pipeline, 0).gaps) == 1
            other.rollback()
        assert len(audit.audit(live_pipeline.Pipeline(conn, definition), since=datetime.now(UTC)).gaps) == 1
        gap_table.record(conn, definition, Gap("history_diverged", "restored", position=7))
    assert [gap.position for gap in books(pipeline).gaps] == [7]
    assert pipeline.run("--json", "write-off", "--reason", "x").document()["gaps"] == []
    assert pipeline.run("recover").code == ExitCode.OK
    assert gaps(pipeline) == ()


def test_possible_event_loss_from_a_dropped_slot_is_reported_until_an_operator_accepts_it(
    pipeline: Pipeline,
) -> None:
    pipeline = with_deleted_rows(pipeline)
    with psycopg.connect(pipeline.site.database.conninfo) as conn:
        add(conn, 1, keep=False)
        until(lambda: books(pipeline).unexpected, "the event arrives")
        assert pipeline.run("connectors", "stop").code == ExitCode.OK
        add(conn, 2, keep=False)
    until(lambda: dropped(pipeline), "the slot is dropped")
    done = pipeline.run("recover")
    assert (done.code, "outboxctl write-off" in done.err) == (ExitCode.WARNING, True), done.err
    assert "was lost or missing" in pipeline.run("doctor").out
    assert "unexpected records" not in done.err  # records without rows are normal in this mode
    assert "1 gap would be written off" in pipeline.run("write-off", "--reason", "lost", "--dry-run").out
    write_off = ("--json", "write-off", "--reason", "sent again by hand", "--yes")
    assert len(pipeline.run(*write_off, "--dry-run").document()["gaps"]) == len(gaps(pipeline)) == 1
    assert pipeline.run(*write_off).code == ExitCode.OK
    [(closed_by,)] = pipeline.sql("SELECT closed_by FROM outbox_gap")
    assert closed_by.endswith("written off: sent again by hand")
    assert pipeline.run("audit").code == ExitCode.OK


def with_deleted_rows(pipeline: Pipeline) -> Pipeline:
    changed = pipeline.changed(outbox={"rows": "deleted"})
    assert changed.run("apply", "--no-wait").code == ExitCode.OK
    return changed


def lose_slot(pipeline: Pipeline) -> None:
    assert pipeline.run("connectors", "stop").code == ExitCode.OK
    until(lambda: dropped(pipeline), "the slot is dropped")


@pytest.mark.parametrize("made_anew", [False, True])
def test_a_lost_event_without_an_outbox_row_is_reported_until_an_operator_accepts_it(
    pipeline: Pipeline, made_anew: bool
) -> None:
    pipeline = with_deleted_rows(pipeline)
    with psycopg.connect(pipeline.site.database.conninfo) as conn:
        add(conn, 1)
        until(lambda: "every remaining row" in status(pipeline)["cause"], "the event arrives")
        lose_slot(pipeline)
        add(conn, 2)
        add(conn, 3, keep=False)
    if made_anew:
        pipeline.sql("SELECT pg_create_logical_replication_slot({slot}, 'pgoutput')")

    done = pipeline.run("recover")
    assert (done.code, "outbox.rows" in done.err) == (ExitCode.WARNING, True), done.err
    assert pipeline.run("audit").code == ExitCode.WARNING
    shown = status(pipeline)
    assert shown["verdict"] == "events_missing"

    follow(pipeline, next_step_of(shown).command_line)
    assert pipeline.run("audit").code == ExitCode.OK
    until(lambda: status(pipeline)["verdict"] == "unverified", "the best verdict")


def test_enabling_delete_protection_during_an_outage_does_not_hide_possible_event_loss(
    pipeline: Pipeline,
) -> None:
    with psycopg.connect(pipeline.site.database.conninfo) as conn:
        add(conn, 1)
        until(lambda: status(pipeline)["verdict"] in ("healthy", "idle"), "the event arrives")
        lose_slot(pipeline)
        conn.execute(DISABLE_TRIGGER)
        add(conn, 2, keep=False)
        conn.execute("ALTER TABLE outbox ENABLE TRIGGER keep_rows")
        add(conn, 3)

        assert pipeline.run("recover").code == ExitCode.WARNING
        shown = status(pipeline)
        assert shown["verdict"] == "events_missing"
        assert pipeline.run("audit").code == ExitCode.WARNING
        follow(pipeline, next_step_of(shown).command_line)

        lose_slot(pipeline)
        add(conn, 4)
    assert pipeline.run("recover").code == ExitCode.OK
