"""Recovery steps for `connect.managed_by: external`, where outboxctl cannot control the connector.

The recovery repairs the slot and publishes the missing rows. Because outboxctl cannot stop the connector, it
holds the slot while publishing. This prevents the connector from delivering newer events before the missing
ones. Afterwards, the owner must start the connector without its stored offset, and run `recover` again to
verify the result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.versions import MODES_WITHOUT_SNAPSHOT
from outbox_connectors.definition import Definition
from outbox_connectors.errors import Refused
from outbox_connectors.findings import Finding, Severity
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import provision
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import external_connector
from outbox_pipeline.reconciliation import OutboxRow
from outbox_pipeline.servers.postgres import catalog, slot_events, slots
from outbox_pipeline.servers.postgres.open_writers import TransactionStaysOpen
from outbox_pipeline.servers.postgres.positions import PositionCode
from outbox_pipeline.switching import cutover

# A connector that is restarting is back within this time; by default, Debezium pauses for 10 s.
READER_SECONDS = 15.0
POLL_SECONDS: Final = 0.2
NOT_READ: Final = "connector_down"
_WITHOUT_OFFSET: Final = (
    "MSK Connect: delete it and create it again. Use a new name if the worker sets offset.storage.topic",
    "Confluent Cloud: delete its offsets, then resume it",
    "Debezium Server: stop it, delete its offsets file, and start it",
    "if the offset cannot be reset: delete the connector, and recreate it under a name that was never used",
)


def diagnose(shard: Pipeline) -> Finding:
    """Return the result of `judge_slot`, after checking that a repair is safe. Changes nothing.

    Raises Refused if the repair would skip events that cannot be published from the table. The check decodes
    the idle slot. For an adopted connector, it also compares Kafka records with their rows. This check is
    skipped if the slot is missing or lost.
    """
    diagnosis = judge_slot(shard)
    if diagnosis.code == NOT_READ:
        risk = cutover.why_slot_has_more(shard.conn, shard.definition)
        _refuse_to_skip(shard, risk or cutover.why_table_is_not_enough(shard))
    return diagnosis


def judge_slot(shard: Pipeline) -> Finding:
    """Assess a shard from its slot alone. An inactive slot is critical: the task may have failed.

    Waits up to READER_SECONDS for the connector to read the slot, and changes nothing.
    """
    name, slot = shard.slot, catalog.read_slot(shard.conn, shard.slot)
    if slot is None:
        return Finding(
            f"slot {name} does not exist", code=PositionCode.SLOT_MISSING, severity=Severity.CRITICAL
        )
    if slot.lost:
        return Finding(f"slot {name} is lost", code=PositionCode.SLOT_LOST, severity=Severity.CRITICAL)

    if not slot.active:
        shard.on_progress(f"waiting up to {READER_SECONDS:.0f} s for the connector to read slot {name}")
    attempts = backoff.pace_attempts(READER_SECONDS, POLL_SECONDS)
    has_reader = any(external_connector.is_reading(shard) for _ in attempts)
    if has_reader and not slots.is_undecodable_when_released(shard.conn, shard.definition):
        return Finding(f"the connector reads slot {name}", code=PositionCode.RESUMES, severity=Severity.OK)
    return Finding(f"nothing reads slot {name}", code=NOT_READ, severity=Severity.CRITICAL)


def steps(shard: Pipeline, diagnosis: Finding) -> Iterator[str]:
    """Yield the steps that `repair` and the connector's owner must take after a critical diagnosis."""
    if diagnosis.code == PositionCode.SLOT_LOST:
        yield f"drop slot {shard.slot}, which is lost"
    yield "create the publication and the slot if they are missing"
    yield "wait for open transactions, and advance the slot to the end of the WAL"
    yield "publish, in order, the rows before that position that are missing from Kafka"
    yield f"you must then start connector {shard.connector} without its stored offset, and run recover again"


def repair(
    shard: Pipeline,
    find_missing: Callable[..., list[OutboxRow]],
    publish: Callable[[list[OutboxRow]], int],
) -> int:
    """Move the shard's slot to the end of the WAL, publish earlier missing rows, and return their count.

    `find_missing(until=POSITION)` must return the missing rows. Raises Refused if the connector acquires the
    slot first. If TransactionStaysOpen is raised, the slot has not been advanced.
    """
    conn, definition = shard.conn, shard.definition
    until = _skip_slot(shard)
    with slots.hold(conn, definition):
        rows = find_missing(until=until)

    # The slot cannot be decoded while it is held, so it is released for this query.
    ids_in_slot = slot_events.read_held_ids(conn, definition)  # they committed after the cutover

    with slots.hold(conn, definition):
        return publish([row for row in rows if row.id not in ids_in_slot])


def _skip_slot(shard: Pipeline) -> int:
    """Advance the slot to the end of the WAL, and return an upper bound on the skipped positions.

    First drops the slot if it is lost, and creates any missing objects in PostgreSQL. Raises Refused if an
    existing slot may hold an event without a row. The slot is not advanced if Refused or TransactionStaysOpen
    is raised.

    Waits for open transactions that write to the outbox. Creating a new slot also waits for transactions that
    have written to any other table.
    """
    conn = shard.conn
    if slots.is_lost(conn, shard.slot):
        slots.drop(conn, shard.slot)
        shard.on_progress(f"slot {shard.slot}: dropped because it was lost")

    is_new = catalog.read_slot(conn, shard.slot) is None
    provision.apply_postgres(shard)

    def check() -> None:
        _refuse_to_skip(shard, cutover.why_slot_has_more(conn, shard.definition))

    try:
        return cutover.establish(shard, check=None if is_new else check)
    except TransactionStaysOpen:
        if is_new:  # left in place, the new slot would hide the loss of the old one
            slots.drop(conn, shard.slot)
        raise


def _refuse_to_skip(shard: Pipeline, reason: str | None) -> None:
    if reason:
        raise Refused(
            f"nothing reads it, and publishing from the table instead could lose events: {reason}",
            where=f"slot {shard.slot}",
            remedy="nothing was changed; start the connector. If it reports that its offset is 'no longer "
            "available', start it without the offset. If it fails on a row, see "
            "docs/how-to/operate/recover.md",
        )


def instructions(definition: Definition) -> list[str]:
    """Return the instructions for the connector's owner to follow after a repair."""
    name = definition.connect.connector
    lines = [
        f"next: start connector {name} without its stored offset, which no longer matches the slot",
        *(f"  {how}" for how in _WITHOUT_OFFSET),
        f"  configure it with the properties that {outboxctl('render')} prints",
    ]
    if render_for_oldest(definition).get("snapshot.mode") not in MODES_WITHOUT_SNAPSHOT:
        lines.append(
            "  but set snapshot.mode=no_data, or the connector will publish every row of the outbox again"
        )
    return [
        *lines,
        f"then: once it is running, run {outboxctl('recover')} again to verify that nothing is missing",
    ]
