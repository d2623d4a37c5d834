"""What the watch says on a standby: whether a copy of the slot is there (PostgreSQL 17 and later)."""

from __future__ import annotations

import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from psycopg.sql import Literal

from fixtures.existing_outbox import ExistingOutbox, tables_connector
from fixtures.stack import Stack, _instance, run
from fixtures.verdicts import MAJORS, QUICK, Acted
from local_stack.accounts import server_account
from outbox_connectors.definition import TableName
from outbox_connectors.errors import ExitCode
from outbox_pipeline.servers.postgres.catalog import read_slots
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.past.history import History, remember
from outbox_pipeline.watch.rules.next_steps import drop_on_standby
from outbox_pipeline.watch.sources.postgres import PostgresSource
from outbox_pipeline.watch.sources.sample import WatchedNames
from outbox_pipeline.watch.sources.sampling import Sampler
from outbox_pipeline.watch.verdict import Verdict
from support.free_port import free_port
from support.harness import Answer, run_outboxctl
from support.pages import code
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [pytest.mark.matrix, pytest.mark.slow]

SLOT = "kept"
NAMES = WatchedNames(
    pipeline="kept",
    database="shop",
    slot=SLOT,
    publication="kept",
    table="public.outbox",
    connector="kept",
    connector_user="postgres",
    failover=True,
)


@dataclass(slots=True)
class Standby:
    """A streaming standby, made by copying a stopped primary."""

    primary: Stack
    data: Path
    port: int
    process: subprocess.Popen[bytes]
    history: History = field(default_factory=History)

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self.conninfo, autocommit=True)

    @property
    def conninfo(self) -> str:
        return make_conninfo(self.primary.conninfo("shop"), port=self.port)

    def expect(self, names: WatchedNames, key: str, act: Acted) -> Verdict:
        """Look at the standby until it says `key`."""
        source = PostgresSource(self.connect, names, TableName("public", "outbox"))
        sampler = Sampler(names, source, None, None)
        deadline = time.monotonic() + PATIENCE_SECONDS
        try:
            while True:
                sample = sampler.take()
                verdict = Assessor(QUICK, self.history).step(sample).verdict
                self.history = remember(self.history, sample)
                if verdict.key == key or time.monotonic() > deadline:
                    act(key, verdict.key)
                    assert verdict.key == key, verdict.cause
                    return verdict
                time.sleep(0.5)
        finally:
            sampler.close()


@pytest.fixture(params=[major for major in MAJORS if major >= 17])
def standby(request: pytest.FixtureRequest, small_server: Callable[[int], Stack]) -> Iterator[Standby]:
    primary = small_server(request.param)
    instance = _instance(primary.name)
    data = instance.data("postgres")
    copy = data.with_name("standby")
    with psycopg.connect(primary.conninfo("shop"), autocommit=True) as conn:
        conn.execute("CREATE TABLE IF NOT EXISTS outbox (id uuid PRIMARY KEY, occurred_at timestamptz)")
        conn.execute("DROP PUBLICATION IF EXISTS kept")
        conn.execute("CREATE PUBLICATION kept FOR TABLE outbox")
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput', failover => true)", (SLOT,))
        conn.execute("SELECT pg_create_physical_replication_slot('standby', true)")
    run(primary.name, "stop", "postgres")
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(data, copy, ignore=shutil.ignore_patterns("postmaster.pid"))
    run(primary.name, "start", "postgres")
    port = free_port()
    link = make_conninfo(primary.conninfo("shop")).replace("'", "''")
    with (copy / "postgresql.auto.conf").open("a") as file:
        file.write(
            f"port = {port}\nprimary_conninfo = '{link}'\nprimary_slot_name = 'standby'\n"
            "hot_standby_feedback = on\narchive_mode = off\nsync_replication_slots = off\n"
        )
    (copy / "standby.signal").touch()
    # A slot in the copied directory would be a foreign one on the standby.
    shutil.rmtree(copy / "pg_replslot" / SLOT)
    shutil.rmtree(copy / "pg_replslot" / "standby")
    account = server_account()
    if account is not None:
        for path in [copy, *copy.rglob("*")]:
            shutil.chown(path, account.uid, account.gid)
    copy.chmod(0o700)
    base = instance.postgres_base
    assert base is not None
    program = Path(base) / "lib" / "postgres" / str(request.param) / "bin" / "postgres"
    process = subprocess.Popen(
        [program, "-D", copy],
        cwd="/",
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        user=account.uid if account else None,
        group=account.gid if account else None,
        extra_groups=[] if account else None,
    )
    made = Standby(primary, copy, port, process)
    _until_up(made)
    yield made
    # The immediate shutdown: a smart one that begins while a promotion ends can hang for ever (18.6).
    process.send_signal(signal.SIGQUIT)
    process.wait(PATIENCE_SECONDS)
    shutil.rmtree(copy)
    with psycopg.connect(primary.conninfo("shop"), autocommit=True) as conn:
        held = (
            "SELECT count(*) FROM pg_replication_slots WHERE active_pid IS NOT NULL AND slot_name = ANY (%s)"
        )
        kept = [SLOT, "standby"]
        until(lambda: conn.execute(held, (kept,)).fetchone() == (0,), "the server notices that it is gone")
        conn.execute("SELECT pg_drop_replication_slot(name) FROM unnest(%s::name[]) AS name", (kept,))
        conn.execute("DROP PUBLICATION kept")
        conn.execute("DROP TABLE outbox")


def _until_up(standby: Standby) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            standby.connect().close()
            return
        except psycopg.OperationalError:
            assert time.monotonic() < deadline, "the standby does not start"
            time.sleep(0.2)


def test_a_standby_is_not_failover_ready_until_the_slot_is_synchronized(
    standby: Standby, acted: Acted
) -> None:
    verdict = standby.expect(NAMES, "failover_not_ready", acted)
    assert "no copy" in verdict.cause
    with standby.connect() as conn:
        conn.execute("ALTER SYSTEM SET sync_replication_slots = on")
        conn.execute("SELECT pg_reload_conf()")
    with psycopg.connect(standby.primary.conninfo("shop"), autocommit=True) as conn:
        _await_copy(conn, standby)
        standby.expect(NAMES, "unverified", acted)
    # A slot of the standby's own is judged like any other.
    own = replace(NAMES, slot="own", failover=False)
    with (
        psycopg.connect(standby.primary.conninfo("shop"), autocommit=True) as primary,
        standby.connect() as conn,
    ):
        primary.execute("SELECT pg_log_standby_snapshot()")
        conn.execute("SET statement_timeout = '240s'")
        _with_snapshots(
            primary, lambda: conn.execute("SELECT pg_create_logical_replication_slot('own', 'pgoutput')")
        )
        standby.expect(own, "connector_down", acted)
        slot = read_slots(conn)["own"]
        for shown, remains in ((replace(slot, restart_lsn=1), True), (slot, False)):
            conn.execute(shlex.split(str(drop_on_standby(shown)))[-1].encode())
            assert ("own" in read_slots(conn)) is remains


def test_status_blames_a_standby_for_blocking_vacuum_only_during_an_open_transaction(
    standby: Standby,
) -> None:
    def connect() -> psycopg.Connection[Any]:
        return psycopg.connect(standby.primary.conninfo("shop"), autocommit=True)

    def relay_rows() -> None:
        primary.execute("INSERT INTO outbox SELECT gen_random_uuid(), now() FROM generate_series(1, 2000)")
        primary.execute("DELETE FROM outbox")
        primary.execute("SELECT pg_stat_force_next_flush()")

    def await_feedback() -> None:
        until(lambda: read_slots(primary)["standby"].xmin_age == 0, "the standby's feedback")

    def is_blamed_after_more_rows() -> bool:
        relay_rows()
        verdict = assessor.step(sampler.take()).verdict
        return "outbox_not_vacuumable" in [finding.code for finding in verdict.findings]

    assessor = Assessor(QUICK, History())
    sampler = Sampler(NAMES, PostgresSource(connect, NAMES, TableName("public", "outbox")), None, None)
    with closing(sampler), connect() as primary, standby.connect() as reader:
        reader.execute("ALTER SYSTEM SET wal_receiver_status_interval = '1s'")
        reader.execute("SELECT pg_reload_conf()")
        for _ in range(3):
            await_feedback()
            assert not is_blamed_after_more_rows()

        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        reader.execute("SELECT count(*) FROM outbox")
        until(is_blamed_after_more_rows)

        reader.execute("COMMIT")
        await_feedback()
        assert not is_blamed_after_more_rows()


def test_status_shows_retained_wal_and_time_left_for_a_slot_on_a_standby(
    standby: Standby, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The standby's own `safe_wal_size` and `wal_status` stand still, so the test ends by losing the slot."""
    monkeypatch.setenv("OUTBOX_PG_ADMIN", standby.conninfo)
    limit = 20 << 20

    def status_after_wal(verdict: str) -> dict[str, Any]:
        primary.execute("SELECT pg_logical_emit_message(true, 'wal', repeat('x', 2000000))")
        if verdict == "slot_lost":
            primary.execute("CHECKPOINT")
            conn.execute("CHECKPOINT")
        document = run_outboxctl(["--json", "--slot", "own", "status", "--interval", "0.2"], ()).document()
        has_forecast = (
            verdict == "slot_lost" or (document["slot"]["seconds_left"] or {}).get("earliest") is not None
        )
        return document if document["verdict"] == verdict and has_forecast else {}

    with (
        psycopg.connect(standby.primary.conninfo("shop"), autocommit=True) as primary,
        standby.connect() as conn,
    ):
        for setting in (
            f"max_slot_wal_keep_size = '{limit}B'",
            "checkpoint_timeout = '1h'",
            "max_wal_size = '1GB'",
        ):
            conn.execute(f"ALTER SYSTEM SET {setting}".encode())
        conn.execute("SELECT pg_reload_conf()")
        _with_snapshots(
            primary, lambda: conn.execute("SELECT pg_create_logical_replication_slot('own', 'pgoutput')")
        )
        slot = until(lambda: status_after_wal("connector_down"))["slot"]
        assert 0 < slot["retained_bytes"] < limit
        assert slot["seconds_left"]["earliest"] > 0
        assert until(lambda: status_after_wal("slot_unreserved"))["slot"]["retained_bytes"] > limit
        assert "slot_unreserved" in run_outboxctl(["--slot", "own", "doctor"], ()).out
        until(lambda: status_after_wal("slot_lost"))


@pytest.mark.slow
def test_printed_fixes_for_a_connector_on_a_standby_run_on_the_primary(
    standby: Standby, existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    environ = standby.primary.environ
    monkeypatch.setenv("OUTBOX_PG_ADMIN", standby.conninfo)
    monkeypatch.setenv("PGPASSWORD", environ["PGPASSWORD"])
    monkeypatch.setenv("PG_PRIMARY", f"host={environ['PGHOST']} port={environ['PGPORT']}")
    properties = {
        "database.port": str(standby.port),
        "database.password": environ["PGPASSWORD"],
        "database.dbname": "shop",
        "publication.name": "kept",
        "table.include.list": "public.outbox",
        "snapshot.mode": "no_data",
    }
    config = existing.config(tables_connector(**properties))
    heartbeat_table = f"debezium_heartbeat_{existing.name}"

    def steps() -> dict[str, Any]:
        report = existing.run("--json", "--connector", existing.name, "doctor", exits=None).document()
        return {finding["code"]: finding["next_step"] for finding in report["findings"]}

    with (
        psycopg.connect(standby.primary.conninfo("shop"), autocommit=True) as primary,
        standby.connect() as conn,
    ):
        primary.execute("CREATE TABLE tags (n int); ALTER PUBLICATION kept ADD TABLE tags")
        create_slot = "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')"
        _with_snapshots(primary, lambda: conn.execute(create_slot, [existing.name]))
        existing.client.put_config(existing.name, config)

        printed = steps()
        for name in ("no_replica_identity", "no_heartbeat"):
            subprocess.run(["bash", "-c", *printed[name]["commands"]], check=True, timeout=PATIENCE_SECONDS)
        advice = printed["no_heartbeat"]["advice"]
        assert "heartbeat.action.query" not in advice
        existing.client.put_config(existing.name, config | dict(re.findall(r'([\w.]+)="(.*?)"', advice)))

        def has_advanced() -> object:
            primary.execute(advice.partition("once a minute: ")[2].partition(". ")[0].encode())
            return conn.execute(advanced, [existing.name, position]).fetchall()

        [(position,)] = primary.execute("SELECT pg_current_wal_lsn()::text").fetchall()
        advanced = (
            "SELECT FROM pg_replication_slots WHERE slot_name = %s AND confirmed_flush_lsn > %s::pg_lsn"
        )
        until(has_advanced, "the slot advances", pause_seconds=0.5)
        assert not {"no_replica_identity", "no_heartbeat"} & steps().keys()

        existing.client.delete(existing.name)
        primary.execute(f"DROP TABLE tags, {heartbeat_table}".encode())


def test_failover_check_passes_only_when_the_standby_is_safe_to_promote(
    standby: Standby, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTBOX_PG_ADMIN", standby.primary.conninfo("shop"))

    def ask(port: object = standby.port) -> Answer:
        line = code("how-to/change/fail-over", "sh")[0].replace("host=db2 port=5432", f"port={port}")
        arguments = ["--json", "--slot", SLOT, *shlex.split(line)[1:]]
        return run_outboxctl(arguments, (standby.primary.environ["PGPASSWORD"],))

    def expect(*codes: str) -> None:
        def given() -> bool:
            return {one["code"] for one in ask().document()["findings"]} == set(codes)

        until(given, f"the findings {codes}", pause_seconds=0.5)

    def change(conn: psycopg.Connection[Any], setting: str) -> None:
        conn.execute(f"ALTER SYSTEM {setting}".encode())
        conn.execute("SELECT pg_reload_conf()")

    with (
        psycopg.connect(standby.primary.conninfo("shop"), autocommit=True) as primary,
        standby.connect() as conn,
    ):
        assert ask(standby.primary.environ["PGPORT"]).code == ExitCode.USAGE
        expect("slot_not_synchronized", "standby_not_awaited")
        assert (ask().code, ask().document()["go"]) == (ExitCode.CRITICAL, False)
        change(conn, "SET sync_replication_slots = on")
        _await_copy(primary, standby)
        expect("standby_not_awaited")

        ((link,),) = conn.execute("SHOW primary_conninfo")
        change(conn, "SET primary_conninfo = ''")
        until(
            lambda: not conn.execute("SELECT FROM pg_stat_wal_receiver").fetchall(), "the standby is cut off"
        )
        primary.execute("INSERT INTO outbox VALUES (gen_random_uuid(), now())")
        primary.execute("SELECT pg_replication_slot_advance(%s, pg_current_wal_flush_lsn())", (SLOT,))
        expect("connector_ahead", "standby_not_awaited")
        change(conn, f"SET primary_conninfo = {Literal(link).as_string(None)}")

        change(primary, "SET synchronized_standby_slots = 'standby'")
        try:
            expect()
            assert (ask().code, ask().document()["go"]) == (ExitCode.OK, True)
            primary.execute("INSERT INTO outbox VALUES (gen_random_uuid(), now())")
            until(
                lambda: conn.execute("SELECT count(*) FROM outbox").fetchone() == (2,), "the row is replayed"
            )
            conn.execute("SELECT pg_promote()")
        finally:
            change(primary, "RESET synchronized_standby_slots")
        changes = conn.execute(
            "SELECT data FROM pg_logical_slot_peek_binary_changes"
            "('kept', NULL, NULL, 'proto_version', '1', 'publication_names', 'kept')"
        )
        assert b"I" in {data[:1] for (data,) in changes}, "the promoted standby delivers the unread row"


def _await_copy(primary: psycopg.Connection[Any], standby: Standby) -> None:
    """A copy stays temporary until the slot has advanced to WAL and catalog rows that the standby has."""

    def copied() -> object:
        primary.execute("SELECT pg_current_xact_id()")
        primary.execute("SELECT pg_log_standby_snapshot()")
        primary.execute("SELECT pg_replication_slot_advance(%s, pg_current_wal_flush_lsn())", (SLOT,))
        with standby.connect() as conn:
            return conn.execute("SELECT FROM pg_replication_slots WHERE synced AND NOT temporary").fetchall()

    until(copied, "the slot is copied", pause_seconds=0.3)


def _with_snapshots(primary: psycopg.Connection[Any], create: Callable[[], object]) -> None:
    """Making a slot on a standby waits for a snapshot that the primary logs."""
    thread = threading.Thread(target=create)
    thread.start()
    while thread.is_alive():
        primary.execute("SELECT pg_log_standby_snapshot()")
        thread.join(0.3)
