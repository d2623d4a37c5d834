"""Rows that Debezium may lose at a crash: none is lost under our profile, and the traps are real.

Each case is one of the states in which Debezium 3.7.0.Final or earlier lost rows after a kill -9 of
the Connect worker (dbz#76: interleaved transactions; dbz#1554: rows of one COPY page). All cases
share one worker, one kill and one start. The last ones leave our profile on purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import LiteralString
from uuid import UUID

import psycopg
import pytest
from psycopg import sql

from fixtures.stack import Database, Stack, in_use, run
from local_stack.exports import variables
from local_stack.instance import load
from local_stack.layout import Layout
from local_stack.releases import NEWER_DEBEZIUM, USUAL_DEBEZIUM
from outbox_connectors.definition import Connect, ConnectAuth
from outbox_pipeline.connect import restart_guard
from outbox_pipeline.connect.client import ConnectClient, SourceOffset
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.postgres import catalog
from support.crash_pipelines import (
    ALL_MESSAGES,
    CrashPipelines,
    ProvisionedPipeline,
    definition_of,
    delivered,
    interleave,
)
from support.version_matrix import selected
from support.waiting import until

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.connect,
    pytest.mark.timeout(900),
    pytest.mark.slow,
    pytest.mark.matrix,
]

STACK = "test-loss"
DEBEZIUM = [USUAL_DEBEZIUM, *(row.debezium for row in selected() if row.debezium in NEWER_DEBEZIUM)]
ROOM = ("--set", "max_replication_slots=20", "--set", "max_wal_senders=20")


@dataclass(frozen=True, slots=True)
class Outcome:
    """What became of one pipeline."""

    pipeline: ProvisionedPipeline
    stored: SourceOffset  # when the worker was killed
    found: list[UUID]

    @property
    def lost(self) -> set[UUID]:
        return set(self.pipeline.written) - set(self.found)


@dataclass(frozen=True, slots=True)
class Case:
    """How a state is reached: what is written, and how to tell that Connect has stored it."""

    write: Callable[[ProvisionedPipeline, str], object]
    type: str  # of the stored offset
    stuck: bool = False  # the task fails at a row that the topic refuses
    ends_after_restart: bool = False  # the long transaction
    stepped_back: bool = False
    restart: str = "kill"  # of the worker; or "restart" or "stop" of the connector, through the REST API
    shards: int = 1
    overrides: Mapping[str, str] = field(default_factory=dict)


def interleaved_then_heartbeat(pipeline: ProvisionedPipeline, conninfo: str) -> None:
    interleave(pipeline, conninfo)
    pipeline.send_heartbeat()


def interleaved_with_heartbeat(pipeline: ProvisionedPipeline, conninfo: str) -> None:
    interleave(pipeline, conninfo, between=pipeline.send_heartbeat)


def interleaved_then_stuck(pipeline: ProvisionedPipeline, conninfo: str) -> None:
    """The last thing Debezium delivers is the BEGIN of a transaction whose first row is refused."""
    interleave(pipeline, conninfo, refused=True)
    pipeline.commit_open()


def interleaved_then_late(pipeline: ProvisionedPipeline, conninfo: str) -> None:
    """The first row of the long transaction follows its BEGIN only after a heartbeat, and is refused.

    Only that transaction's rows have an enum, and the WAL sender cannot print it while pg_enum is locked.
    """
    conn = pipeline.conn
    conn.execute("CREATE TYPE delay AS ENUM ('late'); ALTER TABLE outbox ADD delay delay")
    default = (
        "ALTER TABLE outbox ALTER delay SET DEFAULT CASE WHEN pg_backend_pid() <> {} THEN delay 'late' END"
    )
    conn.execute(sql.SQL(default).format(conn.info.backend_pid))

    interleave(pipeline, conninfo, refused=True)
    delivered(
        pipeline, pipeline.written[-6]
    )  # the short transaction, for which Debezium reads pg_enum itself
    with conn.transaction(), ConnectClient(pipeline.definition.connect) as client:
        conn.execute("LOCK TABLE pg_enum")
        pipeline.commit_open()
        CrashPipelines(client).wait_for_offset(pipeline, lambda offset: offset.message_type == "BEGIN")


def copy_stuck_at(refused: int) -> Callable[[ProvisionedPipeline, str], None]:
    return lambda pipeline, _: pipeline.copy(79, refused=refused)


def untriggered_copy(pipeline: ProvisionedPipeline, _: str) -> None:
    pipeline.conn.execute("DROP TRIGGER keep_copy_rows_apart ON outbox")
    pipeline.copy(79, refused=2)


OURS = {
    "open across the restart, a heartbeat stored": Case(
        interleaved_then_heartbeat, "INSERT", ends_after_restart=True
    ),
    "commits while down, a row stored": Case(interleave, "INSERT"),
    "commits while down, a heartbeat right before the row": Case(interleaved_with_heartbeat, "INSERT"),
    "open across the restart, a heartbeat right before the row": Case(
        interleaved_with_heartbeat, "INSERT", ends_after_restart=True
    ),
    "task restarted, a heartbeat right before the row": Case(
        interleaved_with_heartbeat, "INSERT", ends_after_restart=True, restart="restart"
    ),
    "commits while stopped, a heartbeat right before the row": Case(
        interleaved_with_heartbeat, "INSERT", restart="stop"
    ),
    "a shard, a heartbeat right before the row": Case(interleaved_with_heartbeat, "INSERT", shards=2),
    "BEGIN read last, its first row stuck": Case(interleaved_then_stuck, "INSERT", stuck=True),
    "COPY page, 50 of 79 rows stored": Case(copy_stuck_at(51), "INSERT", stuck=True),
    "COPY page, exactly one row stored": Case(copy_stuck_at(2), "INSERT", stuck=True),
}
# With `heartbeat_interval: off` the connector stores the COMMIT of a heartbeat.
# Its own query would soon write a later one.
OWN_HEARTBEAT = {
    "the COMMIT of a heartbeat stored": Case(
        interleaved_with_heartbeat, "COMMIT", overrides={"heartbeat.interval.ms": "500"}
    )
}
METADATA = {"provide.transaction.metadata": "true"}
TRAPS = {
    "BEGIN stored": Case(interleaved_then_stuck, "BEGIN", stuck=True, overrides=METADATA),
    "BEGIN stored, stepped back": Case(
        interleaved_then_stuck, "BEGIN", stuck=True, stepped_back=True, overrides=METADATA
    ),
    "BEGIN stored by a heartbeat": Case(
        interleaved_then_late, "BEGIN", stuck=True, overrides={"heartbeat.interval.ms": "500"}
    ),
    "COPY without the trigger": Case(untriggered_copy, "INSERT", stuck=True),
}
CASES = {**OURS, **OWN_HEARTBEAT, **TRAPS}


@pytest.fixture(scope="module", params=DEBEZIUM)
def crash_stack(request: pytest.FixtureRequest) -> Iterator[Stack]:
    """A stack of its own, because its Connect is killed."""
    with in_use(STACK):
        run(STACK, "reset")
        run(STACK, "up", "--debezium", request.param, "--set", "max_prepared_transactions=10", *ROOM)
        yield Stack(STACK, variables(load(Layout(), STACK)))
    run(STACK, "reset")


@pytest.fixture(scope="module")
def outcomes(crash_stack: Stack) -> Iterator[dict[str, Outcome]]:
    connect = Connect(url=crash_stack.connect_url, connector="", auth=ConnectAuth(), config={})
    with ConnectClient(connect) as client:
        pipelines = CrashPipelines(client)
        conninfos = {name: _build(pipelines, crash_stack, name) for name in CASES}
        for name, pipeline in pipelines.by_case.items():
            CASES[name].write(pipeline, conninfos[name])
        stored = {
            name: _stored(pipelines, pipeline, CASES[name]) for name, pipeline in pipelines.by_case.items()
        }
        killed = {name: one for name, one in pipelines.by_case.items() if CASES[name].restart == "kill"}
        found = {
            name: _restarted(client, pipeline, CASES[name])
            for name, pipeline in pipelines.by_case.items()
            if name not in killed
        }
        crash_stack.kill("connect")
        for name, pipeline in killed.items():
            _while_down(pipeline, CASES[name])
        crash_stack.start("connect")
        for name, pipeline in pipelines.by_case.items():
            if CASES[name].stepped_back:
                _step_back(pipelines, pipeline, stored[name])
        last = {name: _after_restart(pipeline) for name, pipeline in killed.items()}
        found |= {name: delivered(pipeline, last[name]) for name, pipeline in killed.items()}
        yield {name: Outcome(one, stored[name], found[name]) for name, one in pipelines.by_case.items()}
        for pipeline in pipelines.by_case.values():
            pipeline.conn.close()


def _build(pipelines: CrashPipelines, stack: Stack, case: str) -> str:
    name = f"loss{len(pipelines.by_case)}"
    with psycopg.connect(stack.conninfo(), autocommit=True) as conn:
        conn.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
    database = Database(name, stack.conninfo(name), stack)
    definition = definition_of(name, database).with_shards(CASES[case].shards)
    pipelines.build(case, definition, database.connect(), CASES[case].overrides)
    return database.conninfo


def _stored(pipelines: CrashPipelines, pipeline: ProvisionedPipeline, case: Case) -> SourceOffset:
    if case.stuck:
        pipelines.wait_for_failure(pipeline)
    return pipelines.wait_for_offset(
        pipeline,
        lambda offset: offset.message_type == case.type and (offset.lsn or 0) >= pipeline.heartbeat_at,
    )


def _restarted(client: ConnectClient, pipeline: ProvisionedPipeline, case: Case) -> list[UUID]:
    """Restart one connector through the REST API, and return the events that arrive."""

    def reader() -> int | None:
        slot = catalog.read_slot(pipeline.conn, pipeline.definition.postgres.slot)
        return slot.active_pid if slot else None

    before = reader()
    if case.restart == "stop":
        client.stop(pipeline.connector)
        _while_down(pipeline, case)
        client.resume(pipeline.connector)
    else:
        client.restart(pipeline.connector)
    until(lambda: reader() not in (None, before))
    return delivered(pipeline, _after_restart(pipeline))


def _while_down(pipeline: ProvisionedPipeline, case: Case) -> None:
    topics.alter_config(pipeline.definition.kafka, {pipeline.topic: dict(ALL_MESSAGES)})
    if pipeline.open is not None and not case.ends_after_restart:
        pipeline.commit_open()
    if case.stepped_back:
        _let_in(pipeline, "NOLOGIN")  # or Debezium, back before we are, would skip the rows from here


def _let_in(pipeline: ProvisionedPipeline, word: LiteralString) -> None:
    user = sql.Identifier(pipeline.definition.postgres.connector.user)
    pipeline.conn.execute(sql.SQL("ALTER ROLE {} " + word).format(user))


def _after_restart(pipeline: ProvisionedPipeline) -> UUID:
    """Commit what is still open, then one event more: when it has arrived, all others have had to."""
    if pipeline.open is not None:
        pipeline.commit_open()
    return pipeline.add()


def _step_back(pipelines: CrashPipelines, pipeline: ProvisionedPipeline, stored: SourceOffset) -> None:
    """Mend a dangerous offset: one byte earlier, no record begins, so none is taken for delivered."""
    assert stored.lsn_commit is not None
    pipelines.client.stop(pipeline.connector)
    pipelines.client.set_offset(pipeline.connector, stored.lsn_commit - 1)
    _let_in(pipeline, "LOGIN")
    pipelines.client.resume(pipeline.connector)


def test_check_before_a_connector_restart_detects_an_open_prepared_transaction(
    outcomes: dict[str, Outcome],
) -> None:
    """No process holds it, yet its rows come when it commits; the shared stack has none of its kind."""
    pipeline = outcomes["commits while down, a row stored"].pipeline
    publication = pipeline.definition.postgres.publication
    pipeline.conn.execute("BEGIN")
    pipeline.add(pipeline.conn)
    pipeline.written.pop()  # it is rolled back below
    pipeline.conn.execute("PREPARE TRANSACTION 'two-phase'")
    (found,) = restart_guard.read_open_transactions(pipeline.conn, publication)
    assert (found.pid, found.gid, found.user) == (None, "two-phase", "postgres")
    pipeline.conn.execute("ROLLBACK PREPARED 'two-phase'")
    assert restart_guard.read_open_transactions(pipeline.conn, publication) == ()


@pytest.mark.parametrize("case", [*OURS, *OWN_HEARTBEAT])
def test_no_rows_are_lost_when_the_connect_worker_is_killed(outcomes: dict[str, Outcome], case: str) -> None:
    assert outcomes[case].lost == set()


@pytest.mark.parametrize("case", OURS)
def test_offset_stored_by_debezium_points_at_an_insert_and_not_at_a_transaction_begin(
    outcomes: dict[str, Outcome], case: str
) -> None:
    assert outcomes[case].stored.message_type == "INSERT"


@pytest.mark.parametrize("case", OURS)
def test_delivered_events_are_not_resent_after_a_connect_worker_crash(
    outcomes: dict[str, Outcome], case: str
) -> None:
    outcome = outcomes[case]
    again = {event for event in outcome.found if outcome.found.count(event) > 1}
    # A refused row fails the task, not the producer: rows behind it were on their way already.
    assert again <= (set(outcome.pipeline.behind_refused) if CASES[case].stuck else set())


@pytest.mark.parametrize("case", ["BEGIN stored", "BEGIN stored by a heartbeat"])
def test_debezium_loses_rows_when_it_resumes_from_an_offset_stored_at_begin(
    outcomes: dict[str, Outcome], case: str
) -> None:
    """The second case is the loss of which `doctor` warns with `heartbeat_loss`."""
    outcome = outcomes[case]
    assert outcome.stored.message_type == "BEGIN"
    # Rows 1 to 6; row 6 may have been with the producer when row 1 failed the task.
    assert set(outcome.pipeline.long[:5]) <= outcome.lost <= set(outcome.pipeline.long[:6])


def test_debezium_loses_no_rows_if_an_offset_at_a_transaction_begin_is_moved_back(
    outcomes: dict[str, Outcome],
) -> None:
    outcome = outcomes["BEGIN stored, stepped back"]
    assert outcome.stored.message_type == "BEGIN"
    assert outcome.lost == set()


def test_rows_written_with_copy_survive_a_connect_crash_without_a_workaround_trigger(
    outcomes: dict[str, Outcome],
) -> None:
    """Since Debezium 3.7.1. Before, all but its first row were lost, hence the table's trigger."""
    outcome = outcomes["COPY without the trigger"]
    assert outcome.pipeline.written[1] in outcome.found
    assert outcome.lost == set()
