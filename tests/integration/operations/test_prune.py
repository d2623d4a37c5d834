"""`outboxctl prune` removes what is old and proven, and nothing else."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode, Refused
from outbox_connectors.shared.postgres import table_locks
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance import prune
from outbox_pipeline.maintenance.prune import PruneResult
from support.past_retention import PAST_EVENTS

pytestmark = pytest.mark.past_retention


@contextlib.contextmanager
def confirmed(relayed: Relayed) -> Iterator[None]:
    """Confirm the slot all the time, as a connector does that has delivered everything."""
    stop = threading.Event()

    def confirm() -> None:
        with relayed.connect() as conn:
            while not stop.wait(0.02):
                conn.execute(
                    "SELECT pg_replication_slot_advance(%s, pg_current_wal_flush_lsn())",
                    (relayed.definition.postgres.slot,),
                )

    thread = threading.Thread(target=confirm)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def delivered_by_a_connector(relayed: Relayed, count: int) -> None:
    """Leave an outbox as a connector would: a slot, and rows that are in the topics and in the table."""
    relayed.write(count)
    with relayed.connect() as conn:
        relayed.copied()
        relayed.carry()
        relayed.put_back()
        conn.execute(
            "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (relayed.definition.postgres.slot,)
        )


def age(relayed: Relayed, by: str, limit: int) -> None:
    """Let the first rows be older, by their own clock."""
    with relayed.connect() as conn:
        conn.execute("SET outbox.allow_delete = on")  # a row may move to another partition
        conn.execute(
            "UPDATE outbox SET occurred_at = occurred_at - %s::interval"
            " WHERE position IN (SELECT position FROM outbox ORDER BY position LIMIT %s)",
            (by, limit),
        )


def run(relayed: Relayed, *, dry_run: bool = False) -> PruneResult:
    with relayed.site.admin() as conn:
        now = datetime.now(UTC)
        return prune.prune(Pipeline(conn, relayed.definition, print), now, dry_run=dry_run)


@pytest.mark.slow
def test_prune_deletes_old_rows_and_keeps_recent_ones(
    relayed: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prune, "BATCH_PAGES", 2)
    delivered_by_a_connector(relayed, 300)
    assert run(relayed).rows == 0
    age(relayed, "8 days", 200)
    assert run(relayed, dry_run=True).rows == 200
    assert relayed.left() == 300
    with confirmed(relayed):
        done = run(relayed)
    assert done.rows == 200
    assert done.reusable_bytes > 200 * 100
    assert relayed.left() == 100


@pytest.mark.core
def test_prune_keeps_rows_that_are_not_in_any_topic(relayed: Relayed) -> None:
    delivered_by_a_connector(relayed, 100)
    relayed.write(10)
    age(relayed, "8 days", 110)
    with confirmed(relayed):
        pruned = relayed.outboxctl("--json", "prune")
        document = json.loads(pruned.stdout)
        assert (pruned.returncode, document["rows"], document["unverified"]) == (ExitCode.OK, 100, 10)
        assert relayed.left() == 10
        refused = relayed.outboxctl("--json", "prune")
    assert refused.returncode == ExitCode.REFUSED
    assert "none of them is known to be delivered" in json.loads(refused.stdout)["error"]["problem"]


@pytest.mark.slow
def test_prune_without_a_slot_deletes_only_delivered_rows(relayed: Relayed) -> None:
    delivered_by_a_connector(relayed, 30)
    relayed.write(4)
    age(relayed, "8 days", 34)
    with relayed.connect() as conn:
        conn.execute("SELECT pg_drop_replication_slot(%s)", (relayed.definition.postgres.slot,))
    assert run(relayed).rows == 0  # as far as is written down the outbox is the relay's: nothing is delivered
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox_publisher SET publisher = 'cdc'")
    done = run(relayed)
    assert (done.rows, done.unverified, relayed.left()) == (30, 4, 4)


@pytest.mark.slow
def test_prune_drops_old_daily_partitions_that_are_fully_delivered(
    new_relayed: NewRelayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    relayed = new_relayed(outbox={"partition": "daily"})
    days = [datetime.now(UTC).date() - timedelta(days=back) for back in (9, 10)]
    with relayed.connect() as conn:
        for day in days:
            conn.execute(
                f"CREATE TABLE outbox_{day:%Y%m%d} PARTITION OF outbox"
                f" FOR VALUES FROM ('{day} 00:00+00') TO ('{day + timedelta(days=1)} 00:00+00')"
            )
    delivered_by_a_connector(relayed, 100)
    relayed.write(1)  # in no topic
    age(relayed, "10 days", 101)
    age(relayed, "-1 days", 60)
    monkeypatch.setattr(table_locks, "PATIENCE_SECONDS", 0)
    with confirmed(relayed):
        with relayed.connect() as reader, reader.transaction():
            reader.execute("SELECT count(*) FROM outbox")
            locked = run(relayed)
        done = run(relayed)
    assert (locked.partitions, locked.rows) == ([], 0)
    assert "in use by another session" in locked.stopped
    assert done.partitions == [f"outbox_{days[0]:%Y%m%d}"]
    assert (done.rows, done.unverified, relayed.left()) == (60, 1, 41)
    assert done.freed_bytes > 0


@pytest.mark.parametrize("kind", ["snapshot", "writer", "prepared", "young"])
def test_prune_warns_once_about_an_old_open_transaction_and_still_deletes_rows(
    relayed: Relayed, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """It keeps the deleted rows as dead ones, whatever it has done so far."""
    delivered_by_a_connector(relayed, 200)
    age(relayed, "8 days", 200)
    monkeypatch.setattr(prune, "BATCH_PAGES", 1)
    monkeypatch.setattr(prune, "OLD_SNAPSHOT_SECONDS", 3600.0 if kind == "young" else 0.0)
    lines: list[str] = []
    with confirmed(relayed), relayed.connect() as other, relayed.site.admin() as conn:
        open_transaction(other, kind)
        done = prune.prune(Pipeline(conn, relayed.definition, lines.append), datetime.now(UTC))
        other.execute("ROLLBACK" if kind != "prepared" else "ROLLBACK PREPARED 'old'")

    warnings = [line for line in lines if "has held a snapshot" in line]
    assert (done.rows, done.stopped, relayed.left()) == (200, "", 0)
    assert len(warnings) == (kind != "young")
    assert any("prepared transaction" in line for line in warnings) is (kind == "prepared")


def open_transaction(conn: psycopg.Connection, kind: str) -> None:
    conn.execute("BEGIN ISOLATION LEVEL REPEATABLE READ" if kind == "snapshot" else "BEGIN")
    if kind == "snapshot":
        conn.execute("SELECT count(*) FROM outbox")
        return
    conn.execute("CREATE TABLE other (id int)")
    if kind == "prepared":
        try:
            conn.execute("PREPARE TRANSACTION 'old'")
        except psycopg.errors.ObjectNotInPrerequisiteState:
            pytest.skip("the server has no prepared transactions")


def test_prune_deletes_rows_published_by_the_relay_by_publish_time_not_event_time(relayed: Relayed) -> None:
    relayed.write(100)
    relayed.carry()
    relayed.write(5)
    age(relayed, "30 days", 5)  # old and not delivered
    with relayed.connect() as conn:
        conn.execute(
            "UPDATE outbox_history SET relayed_at = relayed_at - interval '8 days' WHERE position <= %s",
            (PAST_EVENTS + 40,),
        )
    assert run(relayed).rows == 40
    assert relayed.left() == 5


@pytest.mark.slow
def test_wrong_timestamps_do_not_make_prune_delete_undelivered_rows(relayed: Relayed) -> None:
    """Times of years ago and of years to come, in ids, rows or records, do not make a row delivered."""
    delivered_by_a_connector(relayed, 40)
    relayed.write(20)
    with relayed.connect() as conn:
        # Half of them says it happened long ago, half that it will happen; the ids follow.
        for remainder, moment in enumerate(("1999-01-01", "2087-01-01")):
            conn.execute(
                "UPDATE outbox SET occurred_at = %s WHERE mod(position, 2) = %s", (moment, remainder)
            )
        conn.execute(
            "UPDATE outbox SET id = overlay(id::text placing '00000000-0000-7' from 1 for 15)::uuid"
            " WHERE position > %s AND mod(position, 2) = 0",
            (PAST_EVENTS + 40,),
        )
    with confirmed(relayed):
        done = run(relayed)
        assert (done.rows, done.unverified) == (20, 10)  # delivered, and old by their own clock
        with pytest.raises(Refused, match="none of them is known to be delivered"):
            run(relayed)
    assert relayed.left() == 40


def test_prune_is_rejected_when_a_cascading_foreign_key_references_the_outbox(relayed: Relayed) -> None:
    delivered_by_a_connector(relayed, 5)
    age(relayed, "8 days", 5)
    with relayed.connect() as conn:
        conn.execute("CREATE TABLE attempts (event uuid REFERENCES outbox ON DELETE CASCADE)")
    with confirmed(relayed), pytest.raises(Refused, match="foreign key attempts_event_fkey"):
        run(relayed)
    assert relayed.left() == 5
