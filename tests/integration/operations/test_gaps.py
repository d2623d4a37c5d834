"""A gap that was seen stays a finding until it is closed, wherever it is looked at; the step closes it."""

from __future__ import annotations

import shlex
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import psycopg
import pytest
from psycopg import sql

from fixtures.provision import Pipeline, run_outboxctl
from outbox_connectors.errors import ExitCode
from outbox_connectors.findings import NextStep
from outbox_pipeline import outbox
from outbox_pipeline.ids import gap_table
from outbox_pipeline.ids.gaps import Gap
from outbox_pipeline.operations import audit
from outbox_pipeline.operations.audit import AuditReport
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def pipeline(own_pipeline: Pipeline) -> Pipeline:
    """A pipeline that delivers."""
    applied = own_pipeline.run("apply", "--no-wait")
    assert applied.code == 0, applied.err
    return own_pipeline


def add(conn: psycopg.Connection[Any], number: int) -> None:
    outbox.add(
        conn,
        aggregate_type="order",
        aggregate_id=f"k{number % 7}",
        event_type="Counted",
        payload={"n": number},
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


@contextmanager
def watched(pipeline: Pipeline) -> Iterator[subprocess.Popen[str]]:
    """Run the watch as a service for the length of a block."""
    process = pipeline.start("watch", "--interval", "0.5", "--no-history")
    try:
        until(lambda: samples(pipeline), "the watch takes samples")
        yield process
    finally:
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=60)


def samples(pipeline: Pipeline) -> bool:
    """Tell whether the session of the watch is old enough to have taken several samples."""
    query = (
        "SELECT FROM pg_stat_activity WHERE application_name = 'outboxctl watch sample'"
        " AND backend_start < now() - interval '3 seconds' AND datname = current_database()"
    )
    with pipeline.site.database.connect() as conn:
        return conn.execute(query).fetchone() is not None


def gaps(pipeline: Pipeline) -> tuple[Gap, ...]:
    with pipeline.site.admin() as conn:
        return gap_table.open_gaps(conn, pipeline.site.definition)


def books(pipeline: Pipeline, seconds: float = PATIENCE_SECONDS) -> AuditReport:
    with pipeline.site.admin() as conn:
        return audit.audit(conn, pipeline.site.definition, settle_seconds=seconds)


def status(pipeline: Pipeline) -> dict[str, Any]:
    found: dict[str, Any] = pipeline.run("--json", "status", "--no-history", "--interval", "0.5").document()
    return found


def keys(found: dict[str, Any]) -> set[str]:
    return {found["verdict"], *(finding["key"] for finding in found["findings"])}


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


def test_a_publication_that_was_missing_and_made_again_by_hand(pipeline: Pipeline) -> None:
    """60 of some hundred events are in no topic, and nothing else shows it any more."""
    with writer(pipeline) as written:
        with watched(pipeline):
            written_rows(pipeline, written, 40)
            until(lambda: "healthy" in keys(status(pipeline)), "it delivers")
            drop_publication(pipeline)
            written_rows(pipeline, written, 60)
            until(lambda: any(gap.code == "publication_missing" for gap in gaps(pipeline)), "it is noted")
            found = status(pipeline)
            assert found["verdict"] == "publication_missing"
            assert [one.split()[-1] for one in found["next_step"]["commands"]] == ["apply", "recover"]
            create_publication(pipeline)
            until(lambda: gaps(pipeline)[0].ended_at is not None, "its end is noted")
        written_rows(pipeline, written, 20)
        found = status(pipeline)  # the watch that saw it has ended
        assert (found["verdict"], found["severity"]) == ("events_missing", "critical")
        assert "was missing (from" in found["cause"]
        assert 60 <= found["evidence"]["gaps"][0]["events"] <= 200
        doctor = pipeline.run("--json", "doctor")
        assert doctor.out, doctor.err
        report = doctor.document()
        assert "events_missing" in {finding["code"] for finding in report["findings"]}
        assert "in any topic" in pipeline.run("plan").err
        plan = pipeline.run("--json", "recover", "--dry-run").document()
        assert (plan["code"], plan["broken"], len(plan["gaps"])) == ("events_missing", False, 1)
        missing = books(pipeline, 5).missing
        assert missing >= 60
        print(found["cause"], missing)
        with watched(pipeline):
            follow(pipeline, NextStep(**found["next_step"]).command_line)
            after = status(pipeline)
            assert "events_missing" not in keys(after), after
    assert books(pipeline).missing == 0
    assert gaps(pipeline) == ()
    assert "in any topic" not in pipeline.run("plan").err


def test_the_step_while_the_publication_is_still_missing(pipeline: Pipeline) -> None:
    """Apply, then recover, with nobody watching but the commands themselves."""
    with writer(pipeline) as written:
        written_rows(pipeline, written, 20)
        assert books(pipeline).missing == 0
        drop_publication(pipeline)
        written_rows(pipeline, written, 30)
        found = status(pipeline)
        assert found["verdict"] == "publication_missing"
        follow(pipeline, NextStep(**found["next_step"]).command_line)
        assert "events_missing" not in keys(status(pipeline))
    assert books(pipeline).missing == 0
    assert gaps(pipeline) == ()


def test_what_is_written_while_ids_are_compared_is_not_unexpected(pipeline: Pipeline) -> None:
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
    counted = [report["written_meanwhile"] for report in (first["audit"], second)]
    print(f"{first['published']} published; written meanwhile: {counted}")
    assert (first["audit"]["missing_count"], first["audit"]["unexpected"]) == (0, 0)
    assert (second["missing_count"], second["unexpected"]) == (0, 0)
    assert any(counted), "the writer was too slow for this test to prove anything"
    report = books(pipeline)
    assert (report.missing, report.unexpected, report.written) == (0, 0, written[0])


def dropped(pipeline: Pipeline) -> bool:
    """Drop the slot once its connector has let go of it."""
    with suppress(psycopg.errors.ObjectInUse):
        pipeline.sql("SELECT pg_drop_replication_slot({slot})")
        return True
    return False


def test_an_audit_that_finds_nothing_missing_closes_a_gap(pipeline: Pipeline) -> None:
    """Not while a transaction is open that may have written in it."""
    with pipeline.site.admin() as conn:
        moment = gap_table.moment(conn).at
        gap = Gap("publication_missing", "publication x was missing", moment - 10, moment, None, 5)
        with psycopg.connect(pipeline.site.database.conninfo) as other:
            other.execute("SELECT pg_current_xact_id()")
            gap_table.add(conn, pipeline.site.definition, gap)
            assert [found.events for found in books(pipeline).gaps] == [5]
            other.rollback()
        report = books(pipeline)
    assert (report.missing, report.gaps) == (0, ())
    assert gaps(pipeline) == ()


def test_a_watch_without_the_table_says_so_and_keeps_the_gap(pipeline: Pipeline) -> None:
    with pipeline.site.database.connect() as conn:
        conn.execute("DROP TABLE outbox_gap")
    found = status(pipeline)
    assert any("outboxctl apply creates it" in note for note in found["notes"]), found["notes"]
    assert pipeline.run("apply", "--no-wait").code == ExitCode.OK
    assert not any("remembered" in note for note in status(pipeline)["notes"])


def test_a_gap_that_nobody_saw_is_proven_by_the_server(pipeline: Pipeline) -> None:
    """PostgreSQL 18: the publication is younger than the place that the slot has still to read from."""
    with writer(pipeline) as written:
        written_rows(pipeline, written, 20)
        assert books(pipeline).missing == 0
        with psycopg.connect(pipeline.site.database.conninfo) as other:
            other.execute("SELECT pg_current_xact_id()")  # holds the slot's catalog horizon where it is
            drop_publication(pipeline)
            written_rows(pipeline, written, 20)
            create_publication(pipeline)
            found = status(pipeline)
        assert (found["verdict"], found["severity"]) == ("events_missing", "warning"), found
        follow(pipeline, NextStep(**found["next_step"]).command_line)
        assert "events_missing" not in keys(status(pipeline))
        doctor = pipeline.run("--json", "doctor").document()
        assert "events_missing" not in {finding["code"] for finding in doctor["findings"]}
    assert books(pipeline).missing == 0
