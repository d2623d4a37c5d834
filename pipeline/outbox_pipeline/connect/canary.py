"""Test delivery by writing a row to the heartbeat table (the "canary") and waiting for it in Kafka.

The status RUNNING does not prove that a connector delivers. Kafka Connect reports RUNNING even if the slot is
lost, the publication is wrong or the producer is blocked (observed with Debezium 3.7.0.Final).
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, OutboxError, Refused
from outbox_connectors.findings import NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect import heartbeats, offsets
from outbox_pipeline.connect.client import ConnectClient, ConnectorStatus, SourceOffset
from outbox_pipeline.connect.offsets import Positions
from outbox_pipeline.connect.transport import NotOffered
from outbox_pipeline.servers import Connection, time_limits
from outbox_pipeline.servers.kafka.topic_reader import Reader
from outbox_pipeline.servers.postgres import catalog, lsn
from outbox_pipeline.servers.postgres.catalog import Slot

READ_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class CanaryArrival:
    """The latency and WAL position of a canary."""

    seconds: float
    lsn: str


@dataclass(frozen=True, slots=True)
class PathState:
    """The state of the replication slot, the connector and the topic."""

    slot: Slot | None
    connect_problem: str  # why Kafka Connect did not answer; empty if it did
    connector: ConnectorStatus | None
    topic_exists: bool
    log_end: int
    config: Mapping[str, str] | None = None  # None if the connector does not exist or could not be read
    offset: SourceOffset | None = None
    diverged: bool = False  # the offset is from before a restore or failover


def send_and_wait(
    conn: Connection,
    definition: Definition,
    *,
    timeout_seconds: float,
    diverged: Collection[int] = (),
    on_progress: OnProgress = lambda line: None,
) -> CanaryArrival:
    """Send a canary and wait up to `timeout_seconds` for it to arrive in `definition.heartbeat_topic`.

    The canary is recognized by its id, so other canaries are ignored. `conn` must be in autocommit mode.
    `diverged` lists the offsets that a restore or failover has invalidated, and is used only for diagnosis.

    Raises:

    - Refused, without sending, if a canary could block the connector, for example because the topic is
      missing. If the slot or the connector is broken as well, the error is Failed instead.
    - Failed if the canary cannot be written or does not arrive. The error says where delivery stopped.
    - Unreachable if Kafka cannot be read.
    """
    topic = definition.heartbeat_topic
    pattern = re.compile(re.escape(topic))
    _refuse_harmful(conn, definition, diverged)

    with Reader(definition.kafka) as reader:
        followed = reader.follow(pattern, from_end=True)
        began = time.monotonic()
        sent = _send(conn, definition)
        for _ in time_limits.poll(timeout_seconds, 0.0, f"a canary in topic {topic}", on_progress):
            if any(sent.is_in(arrived.value) for arrived in reader.read(READ_SECONDS)):
                return CanaryArrival(time.monotonic() - began, lsn.text(sent.position))
            followed = followed or reader.follow(pattern)

    if definition.connect.has_api:
        path = read_path(conn, definition, diverged, topic_exists=bool(followed))
        problem = explain_failure(path, definition, sent.position)
    else:
        problem = _external_failure(catalog.read_slot(conn, definition.postgres.slot), definition)
    raise Failed(
        f"no canary arrived in {topic} within {timeout_seconds:g} s: {problem.cause}",
        where=f"pipeline {definition.pipeline}",
        remedy=str(problem.next_step),
    )


def _send(conn: Connection, definition: Definition) -> heartbeats.Heartbeat:
    """Commit two rows to the heartbeat table, and return the second, which is the canary."""
    try:
        return heartbeats.write(conn, definition)
    except psycopg.ProgrammingError as error:  # the table or a right on it is missing
        raise Failed(
            f"no canary was sent: {error.diag.message_primary}",
            where=f"table {definition.heartbeat_table}",
            remedy=f"run {outboxctl('apply')}; if that table already exists, run it as the table's owner",
        ) from error


def _refuse_harmful(conn: Connection, definition: Definition, diverged: Collection[int]) -> None:
    """Raise an error unless the state of Kafka Connect and Kafka shows that a canary is safe to send.

    The exception is `Failed` if the slot or the connector is known to be broken. If sending is unsafe
    for any other reason, the exception is `Refused`.
    """
    reason = heartbeats.why_not(definition)
    if not reason:
        return
    where = f"pipeline {definition.pipeline}"
    if definition.connect.has_api:
        seen = read_path(conn, definition, diverged, topic_exists=True)
        broken = _slot_failure(seen, definition) or _connector_failure(seen, definition.connect.connector)
        if broken is not None:
            raise Failed(f"no canary was sent: {broken.cause}", where=where, remedy=str(broken.next_step))
    remedy = f"see {outboxctl('plan')}: a canary could block a connector that differs from the definition"
    raise Refused(f"no canary was sent: {reason}", where=where, remedy=remedy)


def read_path(
    conn: Connection,
    definition: Definition,
    diverged: Collection[int],
    *,
    topic_exists: bool,
) -> PathState:
    """Read the state of the slot and the connector, to diagnose a delivery failure.

    An error from Kafka Connect is stored in `connect_problem` instead of being raised.
    """
    # Read slot, offset and end of the WAL in this order, so that normal progress cannot look like a fault.
    slot = catalog.read_slot(conn, definition.postgres.slot)

    problem, status, config, offset = "", None, None, None
    try:
        with ConnectClient(
            definition.connect, timeout=time_limits.DIAGNOSIS_ANSWER, patience=time_limits.DIAGNOSIS_ANSWER
        ) as client:
            status = client.status(definition.connect.connector)
            if status is not None:
                config = client.config(definition.connect.connector)
                with suppress(NotOffered):
                    offset = client.offsets(definition.connect.connector)
    except OutboxError as error:
        problem = error.problem

    return PathState(
        slot=slot,
        connect_problem=problem,
        connector=status,
        topic_exists=topic_exists,
        log_end=offsets.read_log_end(conn),
        config=config,
        offset=offset,
        diverged=offsets.is_diverged(conn, offset, diverged),
    )


def explain_failure(seen: PathState, definition: Definition, position: int) -> Problem:
    """Explain why a canary did not reach Kafka."""
    slot_failure = _slot_failure(seen, definition)
    if slot_failure is not None or seen.slot is None:
        return slot_failure or Problem("")
    return _connector_failure(seen, definition.connect.connector) or _delivery_failure(
        seen.slot, seen.topic_exists, definition, position
    )


def _external_failure(slot: Slot | None, definition: Definition) -> Problem:
    """Return the slot's state and a remedy, for a canary that an external connector has not delivered."""
    name = definition.postgres.slot
    if slot is None or slot.lost:
        return Problem(f"slot {name} is missing or lost", NextStep(f"run {outboxctl('recover')}"))
    if not slot.active:
        return Problem(
            f"no process reads slot {name}", NextStep("see the connector's log, in the service that runs it")
        )
    return Problem(
        f"slot {name} is being read",
        NextStep(
            f"check that the connector is configured as {outboxctl('render')} shows, and read its log. If "
            f"PostgreSQL was restored or failed over, stop the connector and run {outboxctl('recover')}"
        ),
    )


def _slot_failure(seen: PathState, definition: Definition) -> Problem | None:
    """Return the problem if the connector cannot safely start from its slot and offset, or None."""
    config = seen.config or offsets.config_of(definition)
    positions = Positions(
        definition.postgres.slot, config, seen.offset, seen.slot, seen.log_end, seen.diverged
    )
    worst = offsets.verdicts(positions)[0]
    return worst if worst.severity is Severity.CRITICAL else None


def _connector_failure(seen: PathState, name: str) -> Problem | None:
    """Return the problem if Connect is unreachable or the connector is not running, or else None."""
    if seen.connect_problem:
        return Problem(
            f"Kafka Connect does not answer: {seen.connect_problem}",
            NextStep("check connect.url and the worker"),
        )
    if seen.connector is None:
        return Problem(f"connector {name} does not exist", NextStep(f"run {outboxctl('apply')}"))

    failed = next((task for task in seen.connector.tasks if task.state == "FAILED"), None)
    if failed is not None:
        return Problem(
            f"task {failed.id} of connector {name} has FAILED: {failed.trace_line}",
            NextStep(f"fix the cause, then run {outboxctl('connectors restart --failed')}"),
        )

    if seen.connector.state != "RUNNING":
        status = outboxctl("connectors status {}", name)
        return Problem(f"connector {name} is {seen.connector.state}", NextStep(f"see {status}"))
    return None


def _delivery_failure(slot: Slot, topic_exists: bool, definition: Definition, position: int) -> Problem:
    """Return the problem of a RUNNING connector that has not delivered the canary at `position`."""
    name, topic = definition.postgres.slot, definition.heartbeat_topic
    if not slot.active:
        return Problem(
            f"connector {definition.connect.connector} is RUNNING, but no process reads slot {name}",
            NextStep("see the worker's log: the connector keeps retrying a failing connection"),
        )

    confirmed = slot.confirmed_lsn or 0
    if confirmed > position:
        return Problem(
            f"Debezium has read past the canary at {lsn.text(position)} without delivering it",
            NextStep(f"check the publication, table.include.list and topic.prefix with {outboxctl('plan')}"),
        )

    if not topic_exists:
        return Problem(
            f"slot {name} is being read, but topic {topic} does not exist",
            NextStep("create the topic: the producer waits for it without an error"),
        )

    return Problem(
        f"slot {name} is being read, but is confirmed only up to {lsn.text(confirmed)}; "
        f"the canary is at {lsn.text(position)}",
        NextStep("wait until the backlog is delivered, or check the worker's log for a blocked producer"),
    )
