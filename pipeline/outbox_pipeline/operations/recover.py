"""Repair a pipeline whose connector cannot safely resume, and check that no event is missing.

Typical causes are a lost or dropped slot, a failover and a database restore. The steps are always the same:

1. Stop the connector.
2. Advance its slot past all existing outbox rows, at a moment when no outbox transaction is open.
3. Find out which of those rows are missing from the topics, by comparing ids. Publish them in order. A row
   that can never be published becomes a dead letter.
4. Start the connector, which publishes the rows written since step 2.

In a sharded pipeline, only the broken shards are stopped. The others keep delivering.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.connector.ownership import why_no_heartbeat
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline import provision
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import (
    offsets,
    restart_guard,
    wire_guard,
)
from outbox_pipeline.connect.answers import SourceOffset
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.connect.detaching import detach
from outbox_pipeline.errors import Refused
from outbox_pipeline.ids import expired_rows, gap_table, own_topics, publisher
from outbox_pipeline.ids.comparison import ComparedIds, SpooledTopics, compare, spooled_rows
from outbox_pipeline.ids.gaps import EVENTS_MISSING, Gap, GapCode, described
from outbox_pipeline.ids.publisher import Publisher
from outbox_pipeline.operations import audit, connector_start, cutover, replay, slot_contents
from outbox_pipeline.operations.audit import AuditReport
from outbox_pipeline.operations.replay import Selection
from outbox_pipeline.provision import pipeline_lock, preflight, tables
from outbox_pipeline.provision.pipeline import apply_while_stopped
from outbox_pipeline.relay import dead_letters, relay_objects
from outbox_pipeline.relay.names import relay_names
from outbox_pipeline.servers import outbox_shape, row_format, shard_layout, slots, wide_publications
from outbox_pipeline.servers.outbox_shape import OutboxShape
from outbox_pipeline.servers.plan import ObjectPlan
from outbox_pipeline.servers.positions import RECOVERABLE

Connection = psycopg.Connection[TupleRow]
Say = Callable[[str], None]

RATE = 5000.0  # events per second
SETTLE_SECONDS = 60.0
GAP_SETTLE_SECONDS = 10.0
QUERY_CHUNK = 50_000
UNFINISHED_OFFSET = 1  # marks an unfinished recovery: an LSN that no slot can start from
_UNFINISHED = Gap(GapCode.RECOVERY_UNFINISHED, "a recovery was unfinished", None, None)
_AUDIT_STEP = "compare the ids in the outbox and the topics to verify that no event is missing"


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """The diagnosis of a pipeline and the steps needed to recover it.

    `broken` is True in two cases: the connector cannot safely resume (for example, its slot is lost), or its
    task has failed, which it does again at every restart if a row is the cause.
    """

    code: str
    cause: str
    broken: bool
    steps: tuple[str, ...]
    gaps: tuple[Gap, ...] = ()  # recorded periods in which events may have been lost
    repaired: tuple[Definition, ...] = ()  # the shards that are broken

    @property
    def title(self) -> str:
        """Summarize the state in a few words."""
        return "broken" if self.broken else "events may be missing" if self.gaps else "not broken"

    def document(self) -> dict[str, Any]:
        """Return the plan as a JSON document."""
        return {
            "code": self.code,
            "cause": self.cause,
            "broken": self.broken,
            "steps": list(self.steps),
            "gaps": [gap.document() for gap in self.gaps],
        }


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """The result of a recovery: how many events were published, and the audit afterwards.

    `dead_letters` maps the id of each row that was set aside to the reason.
    """

    plan: RecoveryPlan
    published: int
    report: AuditReport
    dead_letters: Mapping[str, str]

    @property
    def exit_code(self) -> ExitCode:
        """Return CRITICAL if an event is still missing, otherwise OK."""
        return self.report.exit_code

    def document(self) -> dict[str, Any]:
        """Return the result as a JSON document."""
        return {
            **self.plan.document(),
            "published": self.published,
            "dead_letters": [{"id": one, "cause": cause} for one, cause in self.dead_letters.items()],
            "audit": self.report.document(),
        }


def plan(conn: Connection, client: ConnectClient, definition: Definition) -> RecoveryPlan:
    """Diagnose every shard and return the recovery plan for the pipeline. Changes nothing.

    Raises Refused if a relay publishes the outbox, another client is reading the slot, the connector's record
    format differs from the definition's, or a prerequisite is missing. Raises Unreachable if a server does
    not respond.
    """
    if publisher.read_current(conn, definition) is Publisher.RELAY:
        raise Refused(
            "a relay publishes this outbox: there is no slot to recover",
            where=f"table {definition.outbox.table}",
            remedy="outboxctl audit shows what is missing; after a restore run outboxctl switch --to relay",
        )
    shard_layout.refuse_other(conn, definition)
    check_no_switch(conn, definition)
    wire_guard.refuse_other_form(definition, client)
    plans = [diagnose(conn, client, shard) for shard in definition.shards]
    _preflight(conn, client, definition, broken=any(one.broken for one in plans))
    plans.sort(key=lambda one: (not one.broken, not one.gaps))
    alike = [one for one in plans if one.broken == plans[0].broken]
    return replace(
        plans[0],
        steps=(*(step for one in alike for step in one.steps), _AUDIT_STEP),
        gaps=tuple(gap for one in plans for gap in one.gaps),
        repaired=tuple(shard for one in plans for shard in one.repaired),
    )


def diagnose(conn: Connection, client: ConnectClient, definition: Definition) -> RecoveryPlan:
    """Examine one replication slot and its connector, and return a plan to repair them.

    Raises Refused if they have a problem that `outboxctl recover` cannot fix.
    """
    name = definition.connect.connector
    config = client.config(name)
    known = config or offsets.config_of(definition)
    positions = offsets.read(
        conn,
        known,
        lambda: client.offsets(name) if config is not None else None,
        diverged=gap_table.diverged_offsets(conn, definition),
    )
    worst = offsets.verdicts(positions)[0]
    broken = worst.severity is Severity.CRITICAL
    if broken and worst.code not in RECOVERABLE:
        raise Refused(worst.cause, remedy=str(worst.next_step))
    status = client.status(name) if config is not None else None
    stopped, reason = None, ""
    if not broken and status is not None and status.failed:
        reason = slot_contents.why_rows_are_missing(conn, client, definition)
        stopped = Finding("task_failed", Severity.CRITICAL, f"the task has failed: {status.trace_line}")
    if not (broken or stopped) and restart_guard.drops_slot(config):
        stopped = Finding("slot-drop-on-stop", Severity.CRITICAL, restart_guard.DROPS_SLOT)
    gaps = tuple(gap for gap in gap_table.open_gaps(conn, definition) if not gap.empty)
    if not broken and config is None and any(gap.code == _UNFINISHED.code for gap in gaps):
        worst, broken = Finding(EVENTS_MISSING, Severity.CRITICAL, _UNFINISHED.cause), True
    if stopped is not None:
        reason = reason or slot_contents.why_table_is_not_enough(conn, client, definition)
        _refuse_to_skip_slot(definition, stopped.cause, reason)
        worst, broken = stopped, True
    if broken:
        connector_start.refuse_operator(definition)
    steps = _steps(definition, positions, broken, status is not None)
    if gaps and not broken:
        return RecoveryPlan(EVENTS_MISSING, described(gaps), broken, steps, gaps)
    return RecoveryPlan(
        worst.code, definition.about(worst.cause), broken, steps, gaps, (definition,) if broken else ()
    )


def _refuse_to_skip_slot(definition: Definition, cause: str, reason: str) -> None:
    """Raise Refused if there is a `reason` why skipping the slot's unread changes could lose events.

    A recovery advances the slot and publishes the skipped events from the outbox table. That is safe only if
    the table has everything that the connector would have published.
    """
    if reason:
        raise Refused(
            f"{cause}. A recovery skips the slot's unread changes and publishes them from the outbox table "
            f"instead. Here that could lose events: {reason}",
            where=f"connector {definition.connect.connector}",
            remedy="nothing was changed; see docs/how-to/recover.md, 'A row that stops the connector'",
        )


def _is_corrected(definition: Definition, config: Mapping[str, str] | None) -> bool:
    """Return whether the recovery must update the connector's configuration before starting it again.

    `config` is the current configuration, or None if the connector does not exist. An update is needed if the
    connector was taken over with `outboxctl adopt`. It is also needed if `slot.drop.on.stop` is true, because
    the connector would drop the repaired slot the next time its task stops, and if the connector
    could not take the canary that ends the recovery.
    """
    if config is None:
        return False
    no_canary = bool(why_no_heartbeat(definition, config, topic_exists=True))
    return definition.connect.adopted or restart_guard.drops_slot(config) or no_canary


def _preflight(conn: Connection, client: ConnectClient, definition: Definition, *, broken: bool) -> None:
    """Check the prerequisites of a recovery before anything is changed.

    The checks cover the pipeline's objects, database privileges, Kafka topics and disk space. Raises
    Refused if a prerequisite is not met.
    """
    outbox = definition.outbox.table
    table = sql.Identifier(outbox.schema, outbox.name)
    wanted = {
        outbox.name: ("SELECT", preflight.LOCK),
        f"{outbox.name}_replay": ("SELECT", "INSERT", "UPDATE"),
    }

    def repaired(planned: ObjectPlan) -> bool:
        return planned.kind == slots.KIND and broken and slots.is_lost(conn, planned.name)

    def topics() -> None:
        shape = outbox_shape.read(conn, definition.outbox)
        preflight.event_topics(definition, preflight.aggregate_types(conn, shape, table))

    # Without the table nothing else can be checked.
    provision.check(conn, client, definition, repaired_before=repaired, error=Refused)
    if tables.read(conn, outbox) is None:
        return
    row_format.read(conn, definition)
    outbox_shape.read_planned(conn, definition.outbox).require("outboxctl recover", "position")
    preflight.require(
        (
            partial(preflight.slot_rights, conn, definition),
            partial(preflight.table_rights, conn, outbox.schema, wanted),
            partial(wide_publications.refuse_new_tables, conn, outbox, "replay", "dead_letter", "road"),
            topics,
            partial(preflight.room_for_ids, conn, definition),
        )
    )


def check_no_switch(conn: Connection, definition: Definition) -> None:
    """Raise Refused if an `outboxctl switch` from the relay to the connector is unfinished.

    When the switch is run again, it publishes the rows that remain in the outbox. If another command
    published those rows first, they would be sent twice.
    """
    names = relay_names(definition)
    if not relay_objects.read(conn, names).settings:
        return
    fenced = sql.SQL(statements.get("switch_read_cutover")).format(settings=names.qualified(names.settings))
    row = conn.execute(fenced).fetchone()
    if row and row[0] is not None:
        raise Refused(
            "a switch to the connector was interrupted",
            where=f"table {definition.outbox.table}",
            remedy="run outboxctl switch --to cdc again, or --to relay if the slot is gone",
        )


def _steps(
    definition: Definition, positions: offsets.Positions, broken: bool, registered: bool
) -> tuple[str, ...]:
    name, slot = definition.connect.connector, definition.postgres.slot
    if not broken:
        return (
            f"start connector {name} if necessary and wait for a canary",
            "publish the rows that are in no topic",
        )
    lost = positions.slot is not None and positions.slot.lost
    steps = (
        f"stop connector {name} and remove its offset" if registered else f"connector {name} does not exist",
        f"drop slot {slot}, which is lost" if lost else f"keep slot {slot}" if positions.slot else "",
        "create what is missing in PostgreSQL: publication, slot",
        f"lock {definition.outbox.table} for a moment and advance the slot to the end of the WAL",
        "publish, in order, the rows before that position that are in no topic",
        f"start connector {name} and wait for a canary",
    )
    return tuple(step for step in steps if step)


def recover(
    conn: Connection,
    client: ConnectClient,
    definition: Definition,
    *,
    since: datetime | None = None,
    delivered_until: int | None = None,
    rate: float = RATE,
    settle_seconds: float = SETTLE_SECONDS,
    say: Say,
) -> RecoveryResult:
    """Repair the pipeline and publish the outbox events that are missing from Kafka.

    It is safe to call this function again after an interruption. Events of the same aggregate are
    published in order. Each missing event takes about 100 bytes of memory.

    A delivered event also looks missing once Kafka's retention has deleted it. Two arguments exclude
    such events: `since` skips events before that time, and `delivered_until` skips rows up to that
    outbox position. If Kafka contains none of the outbox's events, one of these arguments is required.

    Raises Failed, Refused or Unreachable.
    """
    with pipeline_lock.hold(conn, definition.pipeline, say=say):
        found = plan(conn, client, definition)
        say(found.cause)
        publisher.store_connector(conn, definition, "recover")
        published, dead = 0, dict[str, str]()
        publish = partial(
            publish_undelivered, conn, since=since, after=delivered_until, rate=rate, say=say, dead=dead
        )
        for shard in found.repaired:
            _stop(conn, client, shard, say)
        for shard in found.repaired:
            _create_slot(conn, shard, say)
            if _is_corrected(shard, client.config(shard.connect.connector)):
                apply_while_stopped(conn, client, shard, say=say)
            published += publish(shard, found.cause, until=cutover.establish(conn, shard, say=say))
            _create_stopped(conn, client, shard, say)
        intact = [shard for shard in definition.shards if shard not in found.repaired]
        if intact:
            # Resuming the connector would not recreate a missing object, such as the heartbeat table.
            provision.apply_postgres(conn, definition, say=say)
        connector_start.start(conn, client, definition, outdated=_is_unfinished, say=say)
        with suppress(psycopg.errors.InsufficientPrivilege):
            gap_table.end_all(conn, definition)
            gap_table.await_writers(conn, definition, settle_seconds)
        audited = partial(audit.audit, conn, definition, since=since, say=say, by="recover")
        # A canary has arrived. So if rows are known to be missing, wait only briefly for those in flight.
        settle = min(settle_seconds, GAP_SETTLE_SECONDS) if found.gaps else settle_seconds
        report = audited(settle_seconds=settle)
        if report.missing and intact:
            # No event is in flight any more, so these events are really missing.
            cause = found.cause if found.gaps else "not delivered"
            published += sum(publish(shard, cause) for shard in intact)
            report = audited(settle_seconds=settle_seconds)
        if report.missing and report.gaps:
            _close_trimmed(conn, definition, since, delivered_until, report)
    return RecoveryResult(found, published, report, dead)


def _close_trimmed(
    conn: Connection, definition: Definition, since: datetime | None, after: int | None, report: AuditReport
) -> None:
    """Close the gaps if all events that the audit reported as missing have merely expired from Kafka.

    A gap is a period in which events may have been lost. An audit reports an event as missing even if
    the event was delivered and Kafka's retention deleted it later. This function therefore checks again
    with `undelivered_ids`, which ignores expired events.
    """
    began = gap_table.moment(conn)
    if not any(undelivered_ids(conn, shard, since, None, after) for shard in definition.shards):
        audit.close_gaps(conn, definition, began, "recover", since=since)
        report.gaps = gap_table.open_gaps(conn, definition)


def _stop(conn: Connection, client: ConnectClient, definition: Definition, say: Say) -> None:
    """Stop the connector, and record that a recovery is in progress.

    If the recovery is interrupted, the next run can then detect the interruption.

    Normally this function sets the connector's offset to UNFINISHED_OFFSET, which is never a real WAL
    position. If the connector does not exist, it instead tries to add a row to the gap table, which
    lists the periods in which events may have been lost.
    """
    name = definition.connect.connector
    if client.config(name) is None:
        with suppress(psycopg.errors.InsufficientPrivilege):
            if gap_table.usable(conn, definition):
                gap_table.begin(conn, definition, _UNFINISHED, gap_table.moment(conn).at)
        return
    stored = client.offsets(name)
    detach(
        conn, client, definition, lambda known: client.set_offset(known, UNFINISHED_OFFSET), again="recover"
    )
    say(f"connector {name} is stopped; its offset was {dict(stored.raw) if stored else 'none'}")


def _create_stopped(conn: Connection, client: ConnectClient, definition: Definition, say: Say) -> None:
    """Create a missing connector without starting it: Connect keeps the offset of one that was deleted."""
    if client.config(definition.connect.connector) is None:
        apply_while_stopped(conn, client, definition, say=say)
        _stop(conn, client, definition, say)


def _create_slot(conn: Connection, definition: Definition, say: Say) -> None:
    slot = slots.read(conn, definition.postgres.slot)
    if slot is not None and slot.lost:
        slots.drop(conn, definition.postgres.slot)
        say(f"slot {definition.postgres.slot}: dropped because it was lost")
    provision.apply_postgres(conn, definition, say=say)


def _is_unfinished(stored: SourceOffset | None) -> bool:
    """Return whether the stored offset is the placeholder that marks an unfinished recovery."""
    return stored is not None and stored.resume_at == UNFINISHED_OFFSET


# -- undelivered events ------------------------------------------------------------------------------


def publish_undelivered(
    conn: Connection,
    definition: Definition,
    cause: str,
    *,
    since: datetime | None,
    until: int | None = None,
    after: int | None = None,
    rate: float = RATE,
    say: Say,
    dead: dict[str, str] | None = None,
) -> int:
    """Publish the outbox rows that are missing from the topics, in order, and return their count.

    Events before the time `since` are skipped. `after` (exclusive) and `until` (inclusive) limit the range of
    outbox positions. Sends at most `rate` events per second, and records `cause` in the replay log. See
    `undelivered_ids` for what happens if Kafka's retention has deleted records.

    A row that can never be published is moved to the dead letters; its id and the reason are added to `dead`.
    """
    ids = undelivered_ids(conn, definition, since, until, after)
    say(definition.about(f"{len(ids):,} rows are not in any topic"))
    if not ids:
        return 0

    def set_aside(event_id: str, why: str) -> None:
        dead_letters.add(conn, definition, event_id, why)
        say(f"dead letter {event_id}: {why}")
        if dead is not None:
            dead[event_id] = why

    reason = f"recover: {cause}"
    selection = Selection(outbox_shape.values(conn, outbox_shape.read(conn, definition.outbox), ids))
    return replay.replay(conn, definition, selection, reason, rate=rate, say=say, undeliverable=set_aside)


def undelivered_ids(
    conn: Connection,
    definition: Definition,
    since: datetime | None,
    until: int | None,
    after: int | None = None,
) -> list[bytes]:
    """Return the ids of the outbox rows that are missing from the Kafka topics.

    If the pipeline is sharded, only the shard in `definition` is checked. `since` excludes earlier
    events. `after` (exclusive) and `until` (inclusive) limit the rows by their position in the outbox.
    Raises Unreachable if a server does not respond.

    A row that was delivered looks missing once Kafka's retention has deleted its record. Pass `since`
    or `after` to exclude those old rows. If neither is given, these safeguards apply:

    - For an adopted table with non-standard columns, Refused is raised if a missing row is older than
      a row found in Kafka.
    - If retention has deleted records, rows older than the oldest row found in Kafka count as
      delivered. If no row is found in Kafka at all, Refused is raised.
    """
    outbox = definition.outbox.table
    table = sql.Identifier(outbox.schema, outbox.name)
    shape = outbox_shape.read(conn, definition.outbox)
    with (
        spooled_rows(conn, shape, [table], since=since, until=until, shard=definition.shard) as rows,
        SpooledTopics(definition, shape, own=own_topics.for_proof(conn, definition, shape)) as records,
    ):
        records.read_on()
        if since is None and after is None and not shape.is_ours:
            expired_rows.refuse(conn, shape, rows, records)
        missing = [one for part in compare(rows, records.ids) for one in part.missing]
        if after is not None:
            return _after_position(conn, shape, missing, after)
        if not missing or since is not None or not records.topics.trimmed():
            return missing
        # Look at all shards to find the oldest delivered row: a quiet shard may have no records left.
        everything = (
            spooled_rows(conn, shape, [table], until=until) if definition.shard else nullcontext(rows)
        )
        with everything as all_rows:
            first = _first_delivered(conn, shape, compare(all_rows, records.ids))
        if first is None:
            raise Refused(
                f"{len(missing):,} rows are not in any topic, but the topics have been trimmed, "
                "so some of these events may have been delivered before",
                where=f"table {outbox}",
                remedy="pass --since with the earliest time at which events may be missing",
            )
        return _after_position(conn, shape, missing, first)


def _first_delivered(conn: Connection, shape: OutboxShape, compared: Iterable[ComparedIds]) -> int | None:
    query = shape.statement("recover_read_first_position")
    first: int | None = None
    for part in compared:
        published = list(part.published)
        for at in range(0, len(published), QUERY_CHUNK):
            ids = outbox_shape.values(conn, shape, published[at : at + QUERY_CHUNK])
            row = conn.execute(query, {"ids": ids}).fetchone()
            if row and row[0] is not None:
                first = row[0] if first is None else min(first, row[0])
    return first


def _after_position(conn: Connection, shape: OutboxShape, ids: list[bytes], position: int) -> list[bytes]:
    query = shape.statement("recover_read_rows_after")
    found: list[bytes] = []
    for at in range(0, len(ids), QUERY_CHUNK):
        part = outbox_shape.values(conn, shape, ids[at : at + QUERY_CHUNK])
        after = conn.execute(query, {"ids": part, "position": position})
        found += [outbox_shape.packed_value(shape.id_kind, row[0]) for row in after]
    return found
