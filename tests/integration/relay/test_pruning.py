"""A relayed outbox does not grow forever, even with a short topic retention or with daily partitions."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from threading import Event
from typing import Any, Final, LiteralString

import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.definition import TopicSpec
from outbox_connectors.errors import Refused
from outbox_connectors.shared.postgres import table_locks
from outbox_pipeline import live_pipeline
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.maintenance import prune, routine
from outbox_pipeline.reconciliation import Reconciler, ReconciliationStatus
from outbox_pipeline.relay import dead_letters
from outbox_pipeline.servers.kafka import topics
from support.group_offsets import expire
from support.harness import PASSWORD, Pipeline
from support.waiting import PATIENCE_SECONDS, until

INSERT: Final = """
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at)
    VALUES (gen_random_uuid(), 'order', 'k', 'Placed', 1, '{}', %s) RETURNING id::text
"""
LOSE: Final = """
    SET LOCAL outbox.allow_delete = on;
    WITH gone AS (DELETE FROM outbox RETURNING *) INSERT INTO outbox_history TABLE gone
"""
REJECT: Final = """
    SET LOCAL outbox.allow_delete = on;
    WITH gone AS (DELETE FROM outbox RETURNING *)
    INSERT INTO outbox_dead_letter SELECT *, 'too large', 1, now(), false FROM gone
"""
AGE_HISTORY: Final = "UPDATE outbox_history SET relayed_at = relayed_at - interval '8 days'"
LONG_AGO: Final = datetime(2020, 1, 1, tzinfo=UTC)


def run(relayed: Relayed, statement: LiteralString, *values: object) -> list[Any]:
    with relayed.connect() as conn:
        cursor = conn.execute(statement, values or None)
        return [row[0] for row in cursor] if cursor.description else []


def compare(relayed: Relayed) -> ReconciliationStatus:
    with Reconciler(relayed.definition) as reconciler:
        return reconciler.step(PATIENCE_SECONDS)


def pruned(relayed: Relayed, *, dry_run: bool = False) -> prune.PruneResult:
    with relayed.site.admin() as conn:
        return prune.prune(
            live_pipeline.Pipeline(conn, relayed.definition), prune.read_clock(conn), dry_run=dry_run
        )


def retry(relayed: Relayed, ids: list[str]) -> None:
    with relayed.site.admin() as conn:
        assert dead_letters.retry(conn, relayed.definition, ids) == len(ids)


def let_records_expire(relayed: Relayed) -> None:
    expire(relayed.definition.kafka, relayed.definition.kafka.topic_of("order"))
    run(relayed, AGE_HISTORY)


def test_doctor_checks_the_retention_of_undeclared_topics(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(outbox={"retention": "1 day"})
    kafka = relayed.definition.kafka
    retentions = {kafka.topic_of("short"): "60000", kafka.topic_of("long"): "-1"}
    topics.create(kafka, [TopicSpec(name, 1, 1, {"retention.ms": ms}) for name, ms in retentions.items()])

    def warned_about(pipeline: Pipeline) -> list[str]:
        findings = pipeline.run("--json", "doctor").document()["findings"]
        return [one["cause"].split()[1] for one in findings if one["code"] == "short_retention"]

    pipeline = Pipeline(relayed.site, relayed.path.parent)
    assert warned_about(pipeline) == [kafka.topic_of("short")]
    assert f"{kafka.topic_of('short')} keeps" in relayed.run("relay", "--init", "--stripes", "4").err
    assert warned_about(pipeline.changed(kafka={"only_aggregates": True})) == []


def test_topics_are_derived_from_outbox_rows_when_the_topic_template_has_no_prefix(relayed: Relayed) -> None:
    kafka = relayed.definition.kafka
    names = [kafka.topic_of(name) for name in ("published", "waiting", "foreign")]
    topics.create(kafka, [replace(kafka.defaults, name=name) for name in names])
    run(relayed, "ALTER TABLE outbox DROP CONSTRAINT dotted_type_is_in_kafka_aggregates")
    relayed.write(1, aggregate_type=names[0])
    run(relayed, LOSE)
    relayed.write(1, aggregate_type=names[1])

    bare = Pipeline(relayed.site, relayed.path.parent).changed(kafka={"topic": "{aggregate_type}"})
    found = {topic.name for topic in event_topics.read_retentions(bare.site.definition)}
    assert found.intersection(names) == set(names[:2])


def test_prune_deletes_a_row_whose_kafka_record_expired_only_if_delivery_was_verified(
    relayed: Relayed,
) -> None:
    lost = run(relayed, INSERT, LONG_AGO)
    run(relayed, LOSE)
    run(relayed, INSERT, LONG_AGO)
    relayed.carry()
    assert compare(relayed).delivered == 1
    never_compared = run(relayed, INSERT, LONG_AGO)
    relayed.carry()
    let_records_expire(relayed)

    assert pruned(relayed).rows == 1
    with pytest.raises(Refused, match="none of them is known to be delivered"):
        pruned(relayed)
    assert run(relayed, "SELECT id::text FROM outbox_history ORDER BY position") == lost + never_compared


@pytest.mark.parametrize("seen_in_flight", [True, False])
def test_a_retried_dead_letter_is_pruned_only_after_its_delivery_is_verified(
    relayed: Relayed, seen_in_flight: bool
) -> None:
    lost, delivered, discarded = (run(relayed, INSERT, LONG_AGO) for _ in range(3))
    if seen_in_flight:
        assert compare(relayed).in_flight == 3
    run(relayed, REJECT)
    assert compare(relayed).in_flight == 0

    retry(relayed, lost)
    run(relayed, LOSE)
    retry(relayed, delivered)
    relayed.carry()
    run(relayed, "DELETE FROM outbox_dead_letter WHERE id = %s", *discarded)
    status = compare(relayed)
    assert (status.delivered, status.in_flight, status.unknown, list(status.missing_ids)) == (1, 0, 0, lost)

    let_records_expire(relayed)
    assert pruned(relayed).rows == 1
    assert run(relayed, "SELECT id::text FROM outbox_history") == lost


@pytest.fixture
def daily(new_relayed: NewRelayed) -> Relayed:
    return new_relayed(outbox={"partition": "daily"})


def add_partitions(relayed: Relayed, count: int, first: datetime = LONG_AGO) -> list[str]:
    create = sql.SQL("CREATE TABLE {} PARTITION OF outbox FOR VALUES FROM ({}) TO ({})")
    days = {f"outbox_{day:%Y%m%d}": day for day in (first + timedelta(days=n) for n in range(count))}
    with relayed.site.admin() as conn:
        conn.execute("SET search_path = public")
        for name, day in days.items():
            conn.execute(create.format(sql.Identifier(name), day, day + timedelta(days=1)))
    return list(days)


def partitions(relayed: Relayed) -> set[str]:
    return set(run(relayed, "SELECT relid::text FROM pg_partition_tree('outbox')"))


def test_prune_drops_only_daily_outbox_partitions_that_are_old_and_empty(daily: Relayed) -> None:
    add_partitions(daily, 1, datetime.now(UTC) - timedelta(days=4))
    young = partitions(daily)
    in_use, *empty = add_partitions(daily, prune.BATCH_PARTITIONS + 3)
    dead = run(daily, INSERT, LONG_AGO + timedelta(days=1))
    run(daily, REJECT)
    waiting = run(daily, INSERT, LONG_AGO)

    assert pruned(daily, dry_run=True).partitions == empty
    with ThreadPoolExecutor() as pool:
        first, second = pool.map(pruned, [daily, daily])
    assert sorted(first.partitions + second.partitions) == empty
    assert partitions(daily) == {*young, in_use}

    retry(daily, dead)
    daily.carry()
    daily.written.update({event_id: ("k", number) for number, event_id in enumerate(dead + waiting)})
    assert daily.ledger().clean
    assert pruned(daily).partitions == [in_use]


@pytest.mark.parametrize("table", ["outbox", "outbox_20200101"])
def test_prune_keeps_a_partition_with_an_uncommitted_row_and_does_not_block_writers(
    daily: Relayed, table: LiteralString
) -> None:
    _, empty = add_partitions(daily, 2)
    insert = INSERT.replace("outbox (", f"{table} (position, ").replace(
        "VALUES (", "OVERRIDING SYSTEM VALUE VALUES (0, "
    )
    lines: list[str] = []
    with daily.site.admin() as conn, ThreadPoolExecutor() as pool, daily.connect() as writer:
        with writer.transaction():
            writer.execute(insert, [LONG_AGO])
            pipeline = live_pipeline.Pipeline(conn, daily.definition, lines.append)
            pruning = pool.submit(prune.prune, pipeline, prune.read_clock(conn))
            until(lambda: lines, "the first attempt")
            daily.write(5)
        assert pruning.result().partitions == [empty]
    assert daily.left() == 6


@contextmanager
def writing(relayed: Relayed, lock_timeout: str) -> Iterator[None]:
    """Keep short transactions open that overlap, and fail if one of them waits too long for a lock."""
    stop = Event()

    def write() -> None:
        with relayed.connect() as conn:
            conn.execute("SELECT set_config('lock_timeout', %s, false)", [lock_timeout])
            while not stop.is_set():
                with conn.transaction():
                    conn.execute(INSERT, [datetime.now(UTC)])
                    stop.wait(0.03)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write) for _ in range(3)]
        try:
            until(relayed.left, "the first row")
            yield
        finally:
            stop.set()
    for writer in writers:
        writer.result()


def test_partition_maintenance_does_not_block_writers_during_a_dump(
    daily: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table_locks, "PATIENCE_SECONDS", 0.0)
    [old] = add_partitions(daily, 1)

    def create() -> tuple[str, ...]:
        with daily.site.admin() as conn:
            return routine.create_partitions(conn, daily.definition, datetime.now(UTC) + timedelta(days=2))

    with writing(daily, "400ms"), daily.connect() as dump, dump.transaction():
        dump.execute("LOCK TABLE outbox IN ACCESS SHARE MODE")
        assert f"pid {dump.info.backend_pid} " in pruned(daily).stopped
        with pytest.raises(table_locks.TableBusy):
            create()

    monkeypatch.undo()
    with writing(daily, "0"):
        assert pruned(daily).partitions == [old]
        assert create()


def test_prune_deletes_published_rows_even_if_it_cannot_drop_old_outbox_partitions(
    daily: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table_locks, "PATIENCE_SECONDS", 0.0)
    [old] = add_partitions(daily, 1)
    daily.write(2)
    daily.carry()
    run(daily, AGE_HISTORY + " WHERE position = 1")
    with daily.connect() as reader, reader.transaction():
        reader.execute("SELECT FROM outbox")
        result = pruned(daily)
    assert (result.rows, "holds a lock" in result.stopped) == (1, True)

    site = daily.site
    run(daily, AGE_HISTORY)
    with daily.connect() as conn:
        conn.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {site.writer}".encode())
        conn.execute(f"GRANT SELECT ON outbox_position_seq TO {site.writer}".encode())
        conn.execute(f"REVOKE ALL ON {old} FROM {site.writer}".encode())
        conn.execute(f"REVOKE TRIGGER ON ALL TABLES IN SCHEMA public FROM {site.writer}".encode())
    login = make_conninfo(site.database.conninfo, user=site.writer, password=PASSWORD)
    done = Pipeline(site, daily.path.parent).changed(postgres={"admin": login}).run("prune")
    assert "to drop old partitions, run outboxctl prune as" in done.err
    assert run(daily, "SELECT id FROM outbox_history") == []
    assert pruned(daily).partitions == [old]


def test_prune_keeps_unpublished_rows_before_the_relay_has_started_for_the_first_time(
    relayed: Relayed,
) -> None:
    run(relayed, INSERT, LONG_AGO)
    assert run(relayed, "SELECT publisher FROM outbox_publisher") == []
    status = compare(relayed)
    assert (status.in_flight, status.missing, pruned(relayed).rows) == (1, 0, 0)

    run(relayed, "DROP TABLE outbox_relay")  # now no relay is expected to publish the row
    with pytest.raises(Refused, match="none of them is known to be delivered"):
        pruned(relayed)
    assert relayed.left() == 1
