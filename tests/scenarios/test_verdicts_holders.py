"""Verdicts on transactions that hold things up, on the server and on time, produced on real servers."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import psycopg
import pytest

from fixtures.stack import Database, Stack
from fixtures.verdicts import LOOK_SECONDS, QUICK, Stage, on_one_major, renamed
from outbox_connectors.findings import Severity
from outbox_pipeline import sql as statements
from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.thresholds import MIB
from outbox_pipeline.watch.verdict import Verdict
from support import wal_forecasts
from support.erasing import on_purpose
from support.waiting import until
from support.wal_forecasts import Foretold

pytestmark = pytest.mark.matrix


# --- transactions that hold things up ----------------------------------------------------------


@pytest.mark.slow
@on_one_major
def test_a_writer_in_another_database_is_reported_as_pinning_the_slot(
    stage: Stage, new_database: Callable[[Stack], Database]
) -> None:
    stage.thresholds = replace(stage.thresholds, quiet_bytes=64 * MIB)
    other = new_database(stage.server)
    with other.connect() as writer, stage.consumer():
        writer.execute("CREATE TABLE t (x int)")
        stage.execute("CHECKPOINT")
        writer.execute("BEGIN")
        writer.execute("INSERT INTO t VALUES (1)")
        verdict = stage.expect("pinned_by_transaction", lambda: _advance(stage))
        assert str(writer.info.backend_pid) in verdict.cause
        assert other.name in verdict.cause
        assert writer.info.backend_pid in _follow(stage, verdict.next_step.command_line)[0]
        assert writer.info.transaction_status is psycopg.pq.TransactionStatus.INTRANS
        writer.execute("ROLLBACK")
        stage.expect("healthy", lambda: _advance(stage))


def test_a_prepared_transaction_is_reported_as_pinning_the_slot(stage: Stage) -> None:
    with stage.consumer():
        with psycopg.connect(stage.database.conninfo) as conn:
            conn.execute("INSERT INTO other VALUES ('x')")
            conn.execute("PREPARE TRANSACTION 'order''s 17'")
        verdict = stage.expect("pinned_by_transaction", lambda: _advance(stage))
    found = _follow(stage, verdict.next_step.command_line)
    assert len(found) == 1
    assert "order's 17" in found[0]
    assert "ROLLBACK PREPARED" not in str(verdict.next_step)


def test_a_transaction_writing_to_the_outbox_is_still_tracked_after_prepare_transaction(stage: Stage) -> None:
    """The reconciliation and the relay wait for writers by name."""

    def writers() -> list[tuple[str]]:
        return stage.admin.execute(statements.get("relay_read_writers"), {"table": "outbox"}).fetchall()

    with psycopg.connect(stage.database.conninfo) as conn:
        conn.execute("INSERT INTO outbox DEFAULT VALUES")
        before = writers()
        conn.execute("PREPARE TRANSACTION 'writer'")
    prepared = writers()
    stage.execute("COMMIT PREPARED 'writer'")
    assert (len(before), prepared, writers()) == (1, before, [])


def _follow(stage: Stage, step: str) -> list[tuple[object, ...]]:
    """Run the statement of a printed `psql -c '...'  # advice` and return its rows."""
    program, *_, option, statement = shlex.split(step)
    assert (program, option) == ("psql", "-c")
    with stage.database.connect() as conn:
        return conn.execute(statement.encode()).fetchall()


def _advance(stage: Stage) -> None:
    """Let the server log its running transactions, from which alone restart_lsn moves on."""
    stage.burn(2)
    stage.insert()
    stage.execute("CHECKPOINT")


@on_one_major
def test_a_read_only_transaction_is_not_reported_as_pinning_the_slot(stage: Stage) -> None:
    stage.thresholds = replace(stage.thresholds, quiet_bytes=64 * MIB)
    with stage.database.connect() as reader, stage.consumer():
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        reader.execute("SELECT count(*) FROM other")
        stage.expect("healthy", lambda: _advance(stage), steady=8)


def test_a_transaction_that_blocks_vacuum_of_the_outbox_is_reported(stage: Stage) -> None:
    with stage.database.connect() as holder, stage.consumer():
        holder.execute("BEGIN")
        holder.execute("INSERT INTO other VALUES ('x')")
        # In one session: another one might report the rows as live only after the VACUUM has counted them.
        with stage.database.connect() as conn:
            conn.execute("INSERT INTO outbox (payload) SELECT '{}' FROM generate_series(1, 3000)")
            conn.execute(on_purpose("DELETE FROM outbox"))
        stage.execute("VACUUM outbox")
        verdict = stage.expect("outbox_not_vacuumable")
        assert str(holder.info.backend_pid) in verdict.cause
        assert holder.info.backend_pid in _follow(stage, verdict.next_step.command_line)[0]


@on_one_major
def test_an_old_catalog_xmin_on_the_slot_is_reported(stage: Stage) -> None:
    stage.thresholds = replace(stage.thresholds, catalog_xmin_warn=50, pinned_bytes=10**12)
    with stage.database.connect() as holder, stage.consumer():
        holder.execute("BEGIN")
        holder.execute("INSERT INTO other VALUES ('x')")

        def burn_xids() -> None:
            for _ in range(20):
                stage.execute("INSERT INTO other VALUES ('y')")
            stage.insert()

        stage.expect("catalog_xmin_old", burn_xids)


# --- time that runs out ------------------------------------------------------------------------

# The product's own times: only what is little beside a small cap is smaller.
PROMPT = replace(QUICK, pinned=300.0, stuck=90.0, pinned_bytes=64 * MIB, quiet_bytes=16 * MIB)
SMALL_CAP = {"max_slot_wal_keep_size": "300MB", "max_wal_size": "1GB"}


def _drive(stage: Stage, seconds: float, rate: float = 4.0) -> tuple[Verdict, float, float]:
    """Write `rate` MB/s and look until a verdict is critical: what it said, after how long, of what time."""
    began, whole = time.monotonic(), 0.0
    while time.monotonic() - began < seconds:
        stage.flow(rate, LOOK_SECONDS)
        sample, verdict = stage.look()
        assert isinstance(sample.postgres, PostgresSample)
        ours = next(slot for slot in sample.postgres.slots if slot.name == stage.names.slot)
        whole = whole or (ours.safe_wal_bytes or 0) / (rate * 1e6)
        if verdict.severity is Severity.CRITICAL:
            return verdict, time.monotonic() - began, whole
    pytest.fail(f"no alarm within {seconds:.0f} s; it said {verdict.key}: {verdict.cause}")


@pytest.mark.slow
@on_one_major
def test_a_transaction_pinning_the_slot_is_reported_before_half_the_wal_limit_is_used(stage: Stage) -> None:
    stage.thresholds = PROMPT
    stage.set(**SMALL_CAP)
    stage.burn(1)
    with stage.database.connect() as writer, stage.consumer():
        for _ in range(40):  # a past in which the slot moved on
            stage.flow(4.0, LOOK_SECONDS)
            if stage.look()[1].severity is not Severity.OK:
                break
        stage.execute("CHECKPOINT")
        stage.insert()
        writer.execute("BEGIN")
        writer.execute("INSERT INTO other VALUES ('x')")
        verdict, after, whole = _drive(stage, 120)
        print(f"named after {after:.1f} of {whole:.0f} s: {verdict.cause}")
        stage.act("pinned_by_transaction", verdict.key)
        assert verdict.key == "pinned_by_transaction", verdict.cause
        assert after <= whole / 2
        assert str(writer.info.backend_pid) in verdict.cause
        assert writer.info.backend_pid in _follow(stage, verdict.next_step.command_line)[0]
        writer.execute("ROLLBACK")
        stage.expect("healthy", lambda: _advance(stage))


@on_one_major
def test_another_slot_that_fills_the_disk_is_reported_as_critical(stage: Stage) -> None:
    stage.set(max_slot_wal_keep_size="-1")
    stage.admin.execute("SELECT pg_create_physical_replication_slot('nobodys', true)")
    with stage.consumer():
        written = 0

        def write() -> None:
            nonlocal written
            stage.burn(4)
            stage.insert()
            stage.execute("CHECKPOINT")
            written += 4
            stage.disk_free = (300 - written) * MIB

        verdict = stage.expect("wal_kept_by_other_slot", write)
        assert verdict.severity is Severity.CRITICAL
        assert "nobodys" in verdict.cause
        assert "nobodys" in _follow(stage, verdict.next_step.command_line)[0]
        stage.admin.execute("SELECT pg_drop_replication_slot('nobodys')")  # as its owner would
        stage.expect("wal_unbounded", lambda: _advance(stage))


@on_one_major
def test_status_reports_an_unused_slot_ahead_of_the_missing_wal_limit_warning(stage: Stage) -> None:
    stage.thresholds = replace(stage.thresholds, other_slot_bytes=4 * MIB)
    stage.set(max_slot_wal_keep_size="-1")
    stage.admin.execute("SELECT pg_create_physical_replication_slot('nobodys', true)")
    with stage.consumer():
        stage.burn(8)
        _advance(stage)
        verdict = stage.expect("wal_kept_by_other_slot", lambda: _advance(stage))
    assert "nobodys" in verdict.headline
    assert "wal_unbounded" in [finding.code for finding in verdict.findings]


# --- the server --------------------------------------------------------------------------------


@on_one_major
def test_wal_growth_from_a_failing_archive_command_is_reported(stage: Stage) -> None:
    stage.set(archive_command="false", max_wal_size="32MB")
    with stage.consumer():

        def write() -> None:
            stage.burn(16)
            stage.insert()

        verdict = stage.expect("unexplained_wal", write, steady=1)
    assert "archive_command fails" in verdict.cause


@pytest.mark.parametrize("command", ["false", "no_such_program"])  # pg_stat_archiver counts only the first
def test_status_reports_a_stalled_wal_archiver_ahead_of_the_missing_wal_limit_warning(
    stage: Stage, command: str
) -> None:
    stage.thresholds = replace(stage.thresholds, archive_stalled=2.0, unexplained_bytes=1024 * MIB)
    stage.set(archive_command=command, max_slot_wal_keep_size="-1")
    with stage.consumer():
        stage.burn(1)
        stage.burn(1)  # the archiver may have taken the first file with the former command
        assert "archive_command" in stage.expect("unexplained_wal", stage.insert).headline
        stage.set(archive_command="true")
        until(lambda: _is_all_archived(stage), "the archiver's return")
        stage.expect("wal_unbounded", lambda: _advance(stage))


def _is_all_archived(stage: Stage) -> bool:
    with stage.database.connect() as conn:  # a new session wakes the postmaster, which restarts the archiver
        return not conn.execute("SELECT FROM pg_ls_archive_statusdir() WHERE name ~ 'ready$'").fetchall()


def test_a_slot_without_the_failover_flag_is_reported_on_postgres_17_and_later(stage: Stage) -> None:
    renamed(stage, failover=True)
    with stage.consumer():
        stage.expect("failover_not_ready" if stage.major >= 17 else "healthy", stage.insert)


def test_a_slot_waiting_for_a_missing_standby_is_reported_as_not_failover_ready(stage: Stage) -> None:
    if stage.major < 17:
        pytest.skip("failover slots come with PostgreSQL 17")
    stage.admin.execute("SELECT pg_drop_replication_slot(%s)", (stage.names.slot,))
    stage.admin.execute(
        "SELECT pg_create_logical_replication_slot(%s, 'pgoutput', failover => true)", (stage.names.slot,)
    )
    stage.admin.execute("SELECT pg_create_physical_replication_slot('standby_1', true)")
    stage.set(synchronized_standby_slots="standby_1")
    with stage.consumer():
        verdict = stage.expect("failover_not_ready", stage.insert)
    assert "standby_1" in verdict.cause


@on_one_major
def test_watch_reports_postgres_as_unreachable_until_it_can_reconnect(stage: Stage) -> None:
    with stage.consumer():
        stage.expect("healthy", stage.insert)
        source = stage.sampler
        assert source is not None

        def cut() -> None:
            with suppress(psycopg.Error):
                stage.admin.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = %s",
                    (f"watch {stage.names.slot}",),
                )

        stage.login = {"port": "1"}
        stage.expect("postgres_unreachable", cut)
        stage.login = {}
        stage.expect("healthy", stage.insert)


@pytest.mark.slow
@on_one_major
def test_slot_invalidation_forecast_matches_the_actual_invalidation(stage: Stage) -> None:
    """The slot is invalidated where it was foreseen: expected within 20 %, earliest not later."""
    stage.set(**wal_forecasts.SETTINGS)
    began = wal_forecasts.write(stage.admin, 1)
    foreseen: list[Foretold] = []
    while True:
        written = wal_forecasts.write(stage.admin, 2)
        _, verdict = stage.look()
        if verdict.key == "slot_lost":
            break
        assert written - began < 512 * MIB, "the slot was never lost"
        if found := Foretold.of(stage.history, verdict.seconds_left):
            foreseen.append(found)
        wal_forecasts.pause(verdict)
    half = next(found for found in foreseen if found.seen_from > (began + written) / 2)
    half.check(began, written)
