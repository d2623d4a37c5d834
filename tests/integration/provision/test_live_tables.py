"""DDL on a table in use: writers wait about a second at most, and an interrupted index is completed."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, LiteralString

import psycopg
import pytest
from psycopg import sql

from fixtures.provision import NewSite
from fixtures.relay import NewRelayed, Relayed
from fixtures.stack import Stack
from outbox_connectors.definition import TableName
from outbox_connectors.errors import ExitCode, Failed, OutboxError
from outbox_connectors.shared.postgres import table_locks
from outbox_consumers.inbox import schema
from outbox_pipeline import outbox, provision
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance import routine
from outbox_pipeline.provision import indexes, pipeline
from outbox_pipeline.reconciliation import Reconciler
from outbox_pipeline.relay import admission, relay_objects
from outbox_pipeline.servers.plan import State
from outbox_pipeline.servers.postgres import open_writers
from outbox_pipeline.switching import cutover
from support.fewer_majors import by_default_on
from support.harness import Site, run_outboxctl
from support.waiting import until

Connection = psycopg.Connection[Any]
INVALID = "SELECT count(*) FROM pg_index WHERE NOT indisvalid"
IN_LOCK_QUEUE = "SELECT FROM pg_locks WHERE pid = %s AND NOT granted"
WATCHES_LOCKS = "SELECT FROM pg_stat_activity WHERE pid = %s AND strpos(query, 'pg_locks') > 0"


def add(conn: Connection) -> None:
    outbox.add(conn, aggregate_type="order", aggregate_id="1", event_type="Placed", payload={})


def beside_an_open_transaction(
    site: Site, command: Callable[[Connection], object], waits: LiteralString = IN_LOCK_QUEUE
) -> None:
    """Run a command that has to wait for an open outbox transaction. Fail if another writer waits for 2 s."""
    with (
        site.admin() as conn,
        site.database.connect() as slow,
        site.database.connect() as other,
        ThreadPoolExecutor(1) as aside,
    ):
        other.execute("SET lock_timeout = '2s'")
        with slow.transaction():
            add(slow)
            pid, running = conn.info.backend_pid, aside.submit(command, conn)
            until(
                lambda: running.done() or other.execute(waits, (pid,)).rowcount,
                "it waits",
                pause_seconds=0.05,
            )
            with other.transaction():
                add(other)
            assert not running.done(), running.result()
        running.result()


def set_up_relay(relayed: Relayed, conn: Connection) -> None:
    relay_objects.init(conn, relayed.definition, relay_objects.SetUpOptions(4), on_progress=print)


@pytest.mark.parametrize("dropped", ["TRIGGER wake_relay ON outbox", "INDEX outbox_relay_order"])
def test_relay_setup_does_not_block_outbox_writers(relayed: Relayed, dropped: str) -> None:
    with relayed.connect() as conn:
        conn.execute(f"DROP {dropped}".encode())
        beside_an_open_transaction(relayed.site, lambda admin: set_up_relay(relayed, admin))
        assert not relay_objects.plan(conn, relayed.definition, relay_objects.SetUpOptions(4)).differences


@pytest.mark.slow
def test_apply_adds_a_missing_index_and_checkpoint_table_without_blocking_writers(relayed: Relayed) -> None:
    relayed.write(10)
    with relayed.site.admin() as conn:
        conn.execute("DROP INDEX public.outbox_position; DROP TABLE public.outbox_checkpoint")

        def apply(admin: Connection) -> None:
            steps = tuple(pipeline.table_steps(Pipeline(admin, relayed.definition, print)))
            pipeline.apply_steps(Pipeline(admin, relayed.definition, print), steps)

        beside_an_open_transaction(relayed.site, apply)
        assert not relay_objects.plan(conn, relayed.definition, relay_objects.SetUpOptions(4)).differences
    with Reconciler(relayed.definition) as reconciler:
        until(lambda: reconciler.step().in_flight == 12, "the rows from before and during the change")
        assert reconciler.status().stored


@pytest.mark.slow
def test_apply_suggests_a_fix_when_a_renamed_outbox_still_has_the_index_name(relayed: Relayed) -> None:
    with relayed.site.admin() as conn:
        conn.execute("ALTER TABLE outbox RENAME TO old; CREATE TABLE outbox (LIKE old INCLUDING ALL)")
        handle = Pipeline(conn, relayed.definition)
        with pytest.raises(OutboxError, match="an index of table old has this name") as refusal:
            provision.apply_postgres(handle)
        conn.execute(str(refusal.value).rpartition(": ")[2].encode())
        provision.apply_postgres(handle)
        assert indexes.read(conn, relayed.definition.outbox.table, "outbox_position")[0].valid


def test_creating_partitions_does_not_block_outbox_writers(new_relayed: NewRelayed) -> None:
    relayed, later = new_relayed(outbox={"partition": "daily"}), datetime.now(UTC) + timedelta(days=3)
    made: list[str] = []
    beside_an_open_transaction(
        relayed.site,
        lambda conn: made.extend(routine.create_partitions(conn, relayed.definition, later)),
        WATCHES_LOCKS,
    )
    assert len(made) == 3


def test_apply_does_not_block_outbox_writers(relayed: Relayed) -> None:
    definition = relayed.definition
    with relayed.site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, definition))
        conn.execute("DROP TRIGGER keep_copy_rows_apart ON public.outbox")
    beside_an_open_transaction(
        relayed.site, lambda conn: provision.apply_postgres(Pipeline(conn, definition))
    )


def test_a_publisher_handover_happens_at_the_last_outbox_row_not_at_the_sequence_value(
    relayed: Relayed,
) -> None:
    relayed.write(5)
    with relayed.site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, relayed.definition))
        for last, expected in ((9, 5), (2, 5)):
            conn.execute("SELECT setval('outbox_position_seq', %s)", (last,))
            assert cutover.establish(Pipeline(conn, relayed.definition)) == expected


def test_the_relay_does_not_start_until_its_invalid_index_is_rebuilt(
    relayed: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_writers, "PATIENCE_SECONDS", 0.2)
    with relayed.site.admin() as conn, relayed.connect() as slow:
        conn.execute("DROP INDEX outbox_relay_order")
        with slow.transaction():
            outbox.add_many(slow, relayed.events(["1"]))
            with pytest.raises(Failed, match=f"gave up waiting for pid {slow.info.backend_pid} "):
                set_up_relay(relayed, conn)
        assert conn.execute(INVALID).fetchone() == (1,)
        with pytest.raises(Failed, match="index is missing"):
            admission.check_start(conn, relayed.definition)
        monkeypatch.undo()
        set_up_relay(relayed, conn)
        assert conn.execute(INVALID).fetchone() == (0,)
        admission.check_start(conn, relayed.definition)


@pytest.mark.matrix
@by_default_on(14, 19)
def test_an_interrupted_index_build_on_a_partitioned_table_resumes_from_any_step(site: Site) -> None:
    table, key, long_name = TableName("public", "log"), sql.SQL("(n % 2), n"), sql.Identifier("x" * 60)
    with site.admin() as conn:
        conn.execute(
            sql.SQL("""CREATE SCHEMA old;
            CREATE TABLE log (n int) PARTITION BY RANGE (n);
            CREATE TABLE old."Low" PARTITION OF log FOR VALUES FROM (0) TO (10) PARTITION BY RANGE (n);
            CREATE TABLE {} PARTITION OF old."Low" DEFAULT;
            CREATE TABLE rest PARTITION OF log DEFAULT;
            INSERT INTO log VALUES (1), (20)""").format(long_name)
        )
        whole = indexes.plan(indexes.read(conn, table, "log_order"), key).sql
        assert sum(map(indexes.is_concurrent, whole)) == 2
        for done in range(len(whole)):
            for statement in whole[:done]:
                conn.execute(statement)
            planned = indexes.plan(indexes.read(conn, table, "log_order"), key)
            assert planned.sql == whole[done:]
            pipeline.build_index(Pipeline(conn, site.definition, print), planned)
            assert indexes.plan(indexes.read(conn, table, "log_order"), key).state is State.PRESENT
            assert conn.execute(INVALID).fetchone() == (0,)
            conn.execute("DROP INDEX log_order")


@pytest.mark.matrix
def test_the_table_lock_timeout_error_includes_the_blocking_pid(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older reader, whose lock does not conflict, is not blamed."""
    monkeypatch.setattr(table_locks, "PATIENCE_SECONDS", 0)
    with site.admin() as conn, site.database.connect() as reader, site.database.connect() as writer:
        conn.execute("CREATE TABLE log (n int)")

        def lock() -> None:
            table_locks.run(conn, [sql.Identifier("log")], lambda: conn.execute("LOCK log IN SHARE MODE"))

        with reader.transaction():
            reader.execute("TABLE log")
            writer.execute("BEGIN; INSERT INTO log VALUES (1)")
            with pytest.raises(table_locks.TableBusy, match=f"pid {writer.info.backend_pid} "):
                lock()
            writer.execute("COMMIT")
            lock()


def test_an_existing_partitioned_outbox_is_published_under_the_root_table_name(
    new_site: NewSite, postgres: Stack
) -> None:
    """The connector captures only that name, so rows under a partition's name would never arrive."""
    site = new_site(postgres, outbox={"columns": {"id": "id"}})
    with site.admin() as conn:
        conn.execute(
            """CREATE TABLE outbox (id bigint, aggregate_type text, aggregate_id text, payload jsonb)
            PARTITION BY RANGE (id); CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT"""
        )
        provision.apply_postgres(Pipeline(conn, site.definition))
        published = {name for (name,) in conn.execute("SELECT tablename FROM pg_publication_tables")}
    assert published & {"outbox", "outbox_rest"} == {"outbox"}


@pytest.mark.matrix
@by_default_on(18)
def test_building_an_index_on_the_job_table_does_not_block_writes(site: Site, tmp_path: Path) -> None:
    """The first build is cancelled, and leaves an invalid index."""
    dsn = tmp_path / "dsn"
    dsn.write_text(site.database.conninfo, "utf-8")
    init = partial(run_outboxctl, ["inbox", "init", "--dsn", f"@{dsn}", "--webhooks"], ())
    building = "SELECT pid FROM pg_stat_progress_create_index WHERE datname = %s"
    with site.database.connect() as slow, site.database.connect() as other, ThreadPoolExecutor(1) as aside:
        schema.apply(other, schema.steps())
        with slow.transaction():
            slow.execute("DELETE FROM inbox_job")
            running = aside.submit(init)
            until(lambda: other.execute(INVALID).fetchone() == (1,), "the build waits")
            other.execute("SET lock_timeout = '100ms'; DELETE FROM inbox_job")
            other.execute(
                "SELECT pg_cancel_backend(%s)", other.execute(building, (site.database.name,)).fetchone()
            )
            assert running.result().code == ExitCode.FAILED
        assert init().code == ExitCode.OK
        assert other.execute(INVALID).fetchone() == (0,)
