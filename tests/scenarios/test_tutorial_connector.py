"""Beside a connector as in Debezium's tutorial: no false alarm, and the right verdict for each fault.

The short form lives for under a minute, and shortens the times after which `status` reports a standstill.
OUTBOX_LONG=1 lives for ten minutes, and changes no threshold. A disk that fills has a test of its own.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from fixtures.stack import Database, OlderStack, Stack
from outbox_pipeline.adopt.description import server_access
from outbox_pipeline.cli import status as status_command
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.watch.thresholds import Thresholds
from support.pages import blocks, read
from support.run_length import LONG, sized
from support.tutorial_connector import NEW_CUSTOMER, OTHER_WAL, Status, TutorialConnector
from support.version_matrix import selected
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.matrix]

# Each row needs a stack of its own. In the slow tier, test_older_versions.py loses slots on an older one.
ROWS = selected() if LONG or "OUTBOX_TEST_VERSIONS" in os.environ else []
# For the others, see test_watch_only_versions.py.
CHANGING_OFFSETS = [*(versions for versions in ROWS if versions.provisions), "newest"]
NO_FAULT = ("unverified", "catching_up")
CHECKPOINT_BYTES = 34 << 20  # a slot is lost at the first checkpoint after its margin is used up
SHORT = replace(Thresholds(), stuck=8.0, quiet_bytes=2 << 20)


@pytest.fixture(scope="module", params=[*ROWS, "newest"], ids=str)
def server(request: pytest.FixtureRequest, older_stack: OlderStack, stack: Stack) -> Stack:
    if request.param == "newest":
        return stack
    return older_stack(debezium=request.param.debezium, kafka=request.param.kafka)


@pytest.fixture
def tutorial(
    server: Stack,
    new_database: Callable[[Stack], Database],
    pipeline_name: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[TutorialConnector]:
    for variable, value in {**server.environ, "XDG_STATE_HOME": str(tmp_path)}.items():
        monkeypatch.setenv(variable, value)
    if not LONG:
        monkeypatch.setattr(status_command, "thresholds_of", lambda watch: SHORT)
    with ConnectClient(server_access(server.connect_url, server.kafka, None).connect) as client:
        connector = TutorialConnector(pipeline_name, new_database(server), client)
        connector.start({"table.include.list": "inventory.customers,inventory.orders"})
        yield connector
        client.delete(pipeline_name)


@contextmanager
def kafka_down(tutorial: TutorialConnector) -> Iterator[None]:
    """Freeze the broker. If a stopped task holds the slot afterwards (Debezium 3.2), follow the step."""
    server = tutorial.database.server
    earlier = server.log("connect").stat().st_size

    def task_survived() -> bool:
        return b"Failed to close source task" in server.log("connect").read_bytes()[earlier:]

    def advises_restart() -> bool:
        status = tutorial.run("status")
        print(status["verdict"], status["cause"], status["next_step"], flush=True)
        return "restart the worker" in str(status["next_step"])

    with server.frozen("kafka"):
        yield
    until(lambda: task_survived() or tutorial.run("status")["verdict"] in NO_FAULT, pause_seconds=1.0)
    if task_survived():
        until(advises_restart, "a restart of the worker is advised", pause_seconds=1.0)
        assert "error" not in tutorial.run("connectors", "restart", "--dry-run")
        server.stop("connect")
        server.start("connect")


@pytest.mark.timeout(1800)
@pytest.mark.soak
def test_normal_activity_on_the_tutorial_connector_triggers_no_warning(
    tutorial: TutorialConnector, tmp_path: Path
) -> None:
    def quiet() -> None:
        for _ in range(sized(2, 22)):  # the long form outlasts `Thresholds.stuck`
            time.sleep(5)
            application.execute("INSERT INTO filler VALUES ('')")

    with (
        tutorial.wal_limit("100GB"),
        tutorial.watched(tmp_path / "watch.log") as printed,
        tutorial.database.connect() as application,
        tutorial.database.connect() as pooled,  # reports its statistics late
    ):
        quiet()
        pooled.execute(NEW_CUSTOMER)
        quiet()
        with tutorial.repeating(NEW_CUSTOMER):
            tutorial.sql("ALTER TABLE inventory.customers ADD email text")
            tutorial.sql("UPDATE inventory.customers SET email = id::text")
            tutorial.sql("DELETE FROM inventory.customers WHERE id < 50")
            tutorial.sql("VACUUM ANALYZE")
            tutorial.sql("CHECKPOINT")
            time.sleep(sized(4, 160))
            assert tutorial.run("status")["severity"] == "ok"
        for _ in range(20):
            pooled.execute(NEW_CUSTOMER)
        quiet()
        with pooled.transaction(force_rollback=True):
            pooled.execute(NEW_CUSTOMER)
        quiet()
        assert [status["cause"] for status in printed() if status["severity"] != "ok"] == []


@pytest.mark.soak
def test_status_identifies_why_a_slot_grows_and_forecasts_its_invalidation(
    tutorial: TutorialConnector,
) -> None:
    position = "SELECT (pg_current_wal_lsn() - '0/0')::float8"
    # At 0.5 MB a second, the limit must outlast the test on a busy machine, or the slot is really lost.
    with tutorial.wal_limit(f"{sized(384, 1024)}MB"), tutorial.repeating(OTHER_WAL):
        ((first_position,),), began = tutorial.sql(position), time.monotonic()

        def assert_time_left(status: Status) -> None:
            """Compare the forecast with the server's own margin, divided by the rate that the test writes."""
            rate = (tutorial.sql(position)[0][0] - first_position) / (time.monotonic() - began)
            ((margin,),) = tutorial.sql(
                "SELECT safe_wal_size FROM pg_replication_slots WHERE slot_name = %s", tutorial.name
            )
            left = status["slot"]["seconds_left"]
            print(f"{left}, by the server's margin {margin / rate:.0f} s")
            assert left["end"] == "invalidation"
            assert left["earliest"] <= left["expected"]
            assert 0.6 * margin <= left["expected"] * rate <= 1.4 * (margin + CHECKPOINT_BYTES)
            assert "until the slot is invalidated" in status["cause"]

        with tutorial.repeating(NEW_CUSTOMER):
            tutorial.expect(*NO_FAULT)
        assert_time_left(tutorial.expect("heartbeat_missing", with_time_left=True))
        with tutorial.repeating(NEW_CUSTOMER):
            with tutorial.long_transaction() as pid:
                pinned = tutorial.expect("pinned_by_transaction")
                assert f"backend {pid} " in pinned["cause"]
                assert_time_left(pinned)
            tutorial.expect(*NO_FAULT)
            with kafka_down(tutorial):
                assert_time_left(
                    tutorial.expect("kafka_unreachable", "kafka_not_acking", with_time_left=True)
                )
            tutorial.expect(*NO_FAULT)
            with tutorial.failed_task():
                assert_time_left(tutorial.expect("task_failed", with_time_left=True))


@pytest.mark.parametrize("server", CHANGING_OFFSETS, indirect=True, ids=str, scope="module")
def test_status_reports_data_loss_until_an_operator_accepts_it_with_write_off(
    tutorial: TutorialConnector,
) -> None:
    def accept(cause: str) -> None:
        status = tutorial.expect("events_missing")
        assert status["severity"] == "critical"
        assert cause in str(status["evidence"]["gaps"])
        assert tutorial.run("write-off", "--reason", "test", "--dry-run")["gaps"]
        assert tutorial.run("status")["verdict"] == "events_missing"
        tutorial.paste(*status["next_step"]["commands"])
        tutorial.expect(*NO_FAULT)

    def take_a_new_snapshot() -> None:
        stop, *others = blocks(read("how-to/existing/watch-debezium").replace("inventory", tutorial.name))[
            2
        ].commands()[:3]
        tutorial.paste(stop)
        tutorial.drop_slot()
        for command in others:
            tutorial.paste(f"{command} --wait 0" if "resume" in command else command)
        tutorial.await_streaming()

    with tutorial.wal_limit("100GB"), tutorial.repeating(NEW_CUSTOMER):
        tutorial.expect(*NO_FAULT)
        tutorial.sql("ALTER PUBLICATION dbz_publication DROP TABLE inventory.orders")
        tutorial.sql("INSERT INTO inventory.orders (quantity) VALUES (2)")
        unpublished = tutorial.run("status")
        assert (unpublished["verdict"], unpublished["severity"]) == ("table_not_published", "critical")
        tutorial.paste(*unpublished["next_step"]["commands"])
        accept("did not publish every row of inventory.orders")

        tutorial.sql(
            "DO $$ BEGIN FOR n IN 1..2000 LOOP INSERT INTO filler VALUES (''); COMMIT; END LOOP; END $$"
        )
        until(
            lambda: tutorial.sql(
                "SELECT FROM pg_stat_replication_slots WHERE slot_name = %s AND total_txns > 2000",
                tutorial.name,
            )
        )
        tutorial.expect(*NO_FAULT)
        with tutorial.absent():  # no look sees that the slot is gone
            tutorial.drop_slot()
            tutorial.sql("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", tutorial.name)
        assert tutorial.run("status")["severity"] == "critical"
        take_a_new_snapshot()
        accept("created again")

        # A task that loses its slot outlives a stop, and may store its old offset again after the reset.
        tutorial.client.stop(tutorial.name)
        until(lambda: not tutorial.run("status")["slot"]["active"], "the slot is released")
        tutorial.lose_slot()
        assert tutorial.expect("slot_lost")["slot"]["seconds_left"] is None
    with tutorial.wal_limit("100GB"), tutorial.repeating(NEW_CUSTOMER):
        take_a_new_snapshot()
        accept("was lost")
