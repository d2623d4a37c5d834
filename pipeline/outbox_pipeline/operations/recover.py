"""Repair a pipeline whose connector cannot safely resume, and check that no event is missing.

Typical causes are a lost or dropped slot, a failover and a database restore. The steps are always the same:

1. Stop the connector.
2. Advance its slot past all committed outbox rows. No writer waits for that.
3. Publish those rows that the reconciliation finds missing, in order. A row that can never be published
   becomes a dead letter.
4. Start the connector, which publishes the rows committed since step 2.

In a sharded pipeline, only the broken shards are stopped. The others keep delivering, and so does a
publisher that has merely skipped rows: those are published beside it.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any

import psycopg

from outbox_connectors.connector.ownership import why_no_heartbeat
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode, Refused
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline import provision
from outbox_pipeline.connect import identity, offsets, registration, restart_guard
from outbox_pipeline.connect.answers import SourceOffset
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.operations import audit, cutover, missing_rows, recover_external, switch
from outbox_pipeline.operations.audit import AuditReport
from outbox_pipeline.operations.cutover import detach
from outbox_pipeline.operations.identity import refuse_copy
from outbox_pipeline.provision import auxiliary, debezium_connector, preflight, tables
from outbox_pipeline.provision.pipeline import apply_while_stopped
from outbox_pipeline.reconciliation import compare
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import Connection, OnProgress
from outbox_pipeline.servers.plan import ObjectPlan
from outbox_pipeline.servers.postgres import outbox_shape, row_format, shard_layout, slot_events, slots
from outbox_pipeline.servers.postgres.open_writers import TransactionStaysOpen
from outbox_pipeline.servers.postgres.outbox_shape import EventId
from outbox_pipeline.servers.postgres.positions import RECOVER, RECOVERABLE
from outbox_pipeline.servers.state import gap_table, origin, publisher
from outbox_pipeline.servers.state.gap_table import EVENTS_MISSING, RECOVERY_UNFINISHED, Gap
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.servers.state.relay_names import relay_names

# A working connector confirms within this time: Connect stores offsets, and then Debezium confirms them,
# every offset.flush.interval.ms, which is 60 s by default.
SETTLE_SECONDS = 150.0
PREVIEW_SECONDS = 10.0
UNFINISHED_OFFSET = 1  # marks an unfinished recovery: an LSN that no slot can start from
_UNFINISHED = Gap(RECOVERY_UNFINISHED, "a recovery was unfinished")
_PUBLISH_STEP = "publish the rows that are missing"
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
    repaired: tuple[Definition, ...] = ()  # the shards that are broken
    readable: tuple[Definition, ...] = ()  # those of them whose slot can still deliver what it holds
    lost: tuple[Definition, ...] = ()  # those of them whose slot is gone

    @property
    def title(self) -> str:
        if self.broken:
            return "broken"
        return "events may be missing" if self.code == EVENTS_MISSING else "not broken"

    def document(self) -> dict[str, Any]:
        return {"code": self.code, "cause": self.cause, "broken": self.broken, "steps": list(self.steps)}


@dataclass(frozen=True, slots=True)
class _ConnectorState:
    state: str
    position: int | None  # of the stored offset


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """The result of a recovery: how many events were published, and the audit afterwards.

    `dead_letters` maps the id of each row that was set aside to the reason. `report` is None if an external
    connector has yet to be started, as `instructions` says.
    """

    plan: RecoveryPlan
    published: int
    report: AuditReport | None
    dead_letters: Mapping[str, str]

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.DIFFERENT if self.report is None else self.report.exit_code

    @property
    def instructions(self) -> list[str]:
        return recover_external.instructions(self.plan.repaired) if self.report is None else []

    def document(self) -> dict[str, Any]:
        return {
            **self.plan.document(),
            "published": self.published,
            "dead_letters": [{"id": one, "cause": cause} for one, cause in self.dead_letters.items()],
            "audit": None if self.report is None else self.report.document(),
            "instructions": self.instructions,
        }


def check_identity(pipeline: Pipeline, *, moved: bool) -> None:
    """Raise Refused on a copy of the pipeline's database, unless it has `moved` here. Changes nothing."""
    if moved:
        identity.refuse_other_address(pipeline.conn, pipeline.definition, pipeline.client)
    else:
        refuse_copy(pipeline, ask_connect=not _is_relayed(pipeline))


def _is_relayed(pipeline: Pipeline) -> bool:
    return publisher.read_current(pipeline.conn, pipeline.definition) is Publisher.RELAY


def plan(pipeline: Pipeline, *, moved: bool = False) -> RecoveryPlan:
    """Diagnose every shard and return the recovery plan for the pipeline. Changes nothing.

    Raises Refused if a relay keeps no published rows, another client is reading the slot, the record format
    differs from the definition's, or a prerequisite is missing. Raises Unreachable if a server does not
    respond.
    """
    conn, definition = pipeline.conn, pipeline.definition
    if publisher.read_current(conn, definition) is Publisher.RELAY:
        return _with_missing_events(pipeline, _relay_plan(conn, definition))
    debezium_connector.refuse_old_versions(pipeline)
    shard_layout.refuse_other(conn, definition)
    switch.refuse_unfinished(pipeline)
    registration.refuse_other_form(definition, pipeline.client)
    has_api = definition.connect.has_api
    plans = [diagnose(shard) if has_api else _diagnose_external(shard) for shard in pipeline.shards]
    _preflight(pipeline, broken=any(one.broken for one in plans), moved=moved)
    plans.sort(key=lambda one: not one.broken)
    alike = [one for one in plans if one.broken == plans[0].broken]
    whole = replace(
        plans[0],
        steps=(*(step for one in alike for step in one.steps), _AUDIT_STEP),
        repaired=tuple(shard for one in plans for shard in one.repaired),
        readable=tuple(shard for one in plans for shard in one.readable),
        lost=tuple(shard for one in plans for shard in one.lost),
    )
    return _with_missing_events(pipeline, whole)


def _relay_plan(conn: Connection, definition: Definition) -> RecoveryPlan:
    if not relay_objects.read(conn, relay_names(definition)).history:
        raise Refused(
            "a relay publishes this outbox, and keeps no published rows: there is nothing to recover from",
            where=f"table {definition.outbox.table}",
            remedy="outboxctl write-off accepts a loss; after a restore run outboxctl switch --to relay",
        )
    return RecoveryPlan(Publisher.RELAY, "a relay publishes this outbox", False, (_PUBLISH_STEP, _AUDIT_STEP))


def _with_missing_events(pipeline: Pipeline, found: RecoveryPlan) -> RecoveryPlan:
    cause = "" if found.broken else auxiliary.missing_events(pipeline)
    return replace(found, code=EVENTS_MISSING, cause=cause) if cause else found


def diagnose(pipeline: Pipeline) -> RecoveryPlan:
    """Examine one replication slot and its connector, and return a plan to repair them.

    Raises Refused if they have a problem that `outboxctl recover` cannot fix.
    """
    conn, client, definition = pipeline.conn, pipeline.client, pipeline.definition
    name = definition.connect.connector
    config = client.config(name)
    positions = pipeline.positions(config)
    worst = offsets.verdicts(positions)[0]
    broken = worst.severity is Severity.CRITICAL
    if broken and worst.code not in RECOVERABLE:
        raise Refused(worst.cause, remedy=str(worst.next_step))
    status = client.status(name) if config is not None else None
    stopped, reason = None, ""
    if not broken and status is not None and status.failed:
        reason = cutover.why_rows_are_missing(pipeline)
        stopped = Finding("task_failed", Severity.CRITICAL, f"the task has failed: {status.trace_line}")
    if not (broken or stopped) and restart_guard.drops_slot(config):
        stopped = Finding("slot_drop_on_stop", Severity.CRITICAL, restart_guard.DROPS_SLOT)
    gaps = gap_table.open_gaps(conn, definition)
    if not broken and config is None and any(gap.code == _UNFINISHED.code for gap in gaps):
        worst, broken = Finding(EVENTS_MISSING, Severity.CRITICAL, _UNFINISHED.cause), True
    if stopped is not None:
        reason = reason or cutover.why_table_is_not_enough(pipeline)
        _refuse_to_skip_slot(definition, stopped.cause, reason)
        worst, broken = stopped, True
    if broken:
        cutover.refuse_operator(definition)
    steps = _steps(definition, positions, broken, status is not None)
    lost = positions.slot is None or positions.slot.lost
    # An interrupted recovery has replaced the offset, but the slot has gone on collecting events.
    readable = not lost and config is not None and (bool(stopped) or _is_unfinished(client.offsets(name)))
    shards = [(definition,) if broken and applies else () for applies in (True, readable, lost)]
    return RecoveryPlan(worst.code, definition.about(worst.cause), broken, steps, *shards)


def _diagnose_external(shard: Pipeline) -> RecoveryPlan:
    diagnosis, definition = recover_external.diagnose(shard), shard.definition
    cause = definition.about(diagnosis.cause)
    if diagnosis.severity is Severity.OK:
        return RecoveryPlan(diagnosis.code, cause, False, ("wait for a canary", _PUBLISH_STEP))
    steps = tuple(recover_external.steps(shard, diagnosis))
    lost = () if diagnosis.code == recover_external.NOT_READ else (definition,)
    return RecoveryPlan(diagnosis.code, cause, True, steps, repaired=(definition,), lost=lost)


def _refuse_to_skip_slot(definition: Definition, cause: str, reason: str) -> None:
    """Raise Refused if there is a `reason` why skipping the slot's unread changes could lose events."""
    if reason:
        raise Refused(
            f"{cause}. A recovery skips the slot's unread changes and publishes them from the outbox table "
            f"instead. Here that could lose events: {reason}",
            where=f"connector {definition.connect.connector}",
            remedy="nothing was changed; see docs/how-to/recover.md, 'A row that stops the connector'",
        )


def _is_corrected(definition: Definition, config: Mapping[str, str] | None) -> bool:
    """Return whether the recovery must update the connector's configuration before starting it again.

    An update is needed if the connector is adopted. It is also needed if `slot.drop.on.stop` is true, because
    the connector would drop the repaired slot the next time its task stops, if the connector could not take
    the canary that ends the recovery, and if the database has a new address.
    """
    if config is None:
        return False
    if identity.is_readdressed(definition, config):
        return True
    no_canary = bool(why_no_heartbeat(definition, config, topic_exists=True))
    return not definition.ownership.our_connector or restart_guard.drops_slot(config) or no_canary


def _preflight(pipeline: Pipeline, *, broken: bool, moved: bool) -> None:
    conn, definition = pipeline.conn, pipeline.definition
    outbox = definition.outbox.table
    wanted = {
        outbox.name: ("SELECT",),
        f"{outbox.name}_replay": ("SELECT", "INSERT", "UPDATE"),
    }

    def repaired(planned: ObjectPlan) -> bool:
        if planned.kind == debezium_connector.KIND:
            return moved and broken and debezium_connector.differs_in_database(planned)
        return planned.kind == slots.KIND and broken and slots.is_lost(conn, planned.name)

    # Without the table nothing else can be checked.
    provision.check(pipeline, repaired_before=repaired, error=Refused)
    if tables.read(conn, outbox) is None:
        return
    row_format.read(conn, definition)
    outbox_shape.read_planned(conn, definition.outbox).require("outboxctl recover", "position")
    new_tables, creates = ("replay", "dead_letter", "publisher"), definition.ownership.our_connector
    preflight.before_cutover(pipeline, wanted, new_tables=new_tables, creates_topics=creates)


def _steps(
    definition: Definition, positions: offsets.Positions, broken: bool, registered: bool
) -> tuple[str, ...]:
    name, slot = definition.connect.connector, definition.postgres.slot
    if not broken:
        return (f"start connector {name} if necessary and wait for a canary", _PUBLISH_STEP)
    lost = positions.slot is not None and positions.slot.lost
    steps = (
        f"stop connector {name} and remove its offset" if registered else f"connector {name} does not exist",
        f"drop slot {slot}, which is lost" if lost else f"keep slot {slot}" if positions.slot else "",
        "create what is missing in PostgreSQL: publication, slot",
        "wait for the transactions that are open, and advance the slot to the end of the WAL",
        "publish, in order, the rows before that position that are in no topic",
        f"start connector {name} and wait for a canary",
    )
    return tuple(step for step in steps if step)


def recover(
    pipeline: Pipeline,
    *,
    since: datetime | None = None,
    delivered_until: int | None = None,
    rate: float = missing_rows.RATE,
    settle_seconds: float = SETTLE_SECONDS,
    include_unknown: bool = False,
    moved: bool = False,
) -> RecoveryResult:
    """Repair the pipeline and publish the outbox events that are missing from Kafka.

    It is safe to call this function again after an interruption. Events of the same aggregate are
    published in order. Each missing event takes about 400 bytes of memory.

    `since` leaves out the events before that time, and `delivered_until` the rows up to that position. With
    `moved`, this database becomes the pipeline's. Raises Failed, Refused or Unreachable. After
    TransactionStaysOpen, the connector and its offset are as they were.
    """
    conn, definition, on_progress = (
        pipeline.conn,
        pipeline.definition,
        _without_repetitions(pipeline.on_progress),
    )
    pipeline = replace(pipeline, on_progress=on_progress)
    with pipeline.locked():
        found = plan(pipeline, moved=moved)
        if found.repaired:
            cutover.await_writers(pipeline, new_slot=bool(found.lost))
        if moved:
            origin.record(conn, definition)
        published, dead = 0, dict[str, str]()
        relayed = publisher.read_current(conn, definition) is Publisher.RELAY
        publish = partial(missing_rows.publish, rate=rate, dead=None if relayed else dead)
        missing = partial(
            missing_rows.find, since=since, after=delivered_until, include_unknown=include_unknown
        )
        if not relayed:
            publisher.store_connector(conn, definition, "recover")
        for shard in map(pipeline.of, found.lost):  # the slot may have held events that have no row
            _record(shard, Gap(found.code, f"slot {shard.slot} was lost or missing"))
        if found.repaired and not definition.connect.has_api:
            for shard in map(pipeline.of, found.repaired):
                find, send = partial(missing, shard), partial(publish, shard, found.cause)
                published += recover_external.repair(shard, find, send)
            return RecoveryResult(found, published, None, dead)
        for shard, until in _skip_slots(pipeline, found):
            rows = missing(shard, until=until)
            held = slot_events.held_ids(conn, shard.definition)  # they committed after the cutover
            published += publish(shard, found.cause, [row for row in rows if row.id not in held])
            _create_stopped(shard)
        if not relayed:
            _start(pipeline, found)
        if len(found.repaired) < len(definition.shards):
            on_progress("comparing the rows with the topics")
            cause = found.cause if found.code == EVENTS_MISSING else "not delivered"
            rows = missing(pipeline, wait=settle_seconds)
            with missing_rows.not_overtaken(pipeline, rows, include_unknown=include_unknown) as still_missing:
                published += publish(pipeline, cause, still_missing)
        report = audit.audit(
            pipeline, since=since, after=delivered_until, settle_seconds=settle_seconds, by="recover"
        )
    return RecoveryResult(found, published, report, dead)


def preview(
    pipeline: Pipeline,
    found: RecoveryPlan,
    *,
    since: datetime | None,
    after: int | None,
    include_unknown: bool = False,
) -> list[EventId]:
    """Return the ids that a recovery would publish, as far as that is known now. Changes nothing."""
    definition = pipeline.definition
    if tables.read(pipeline.conn, definition.outbox.table) is None:
        return []
    if "position" not in outbox_shape.read(pipeline.conn, definition.outbox).columns:
        after = None  # the recovery adds the column
    ids: list[EventId] = []
    for shard in definition.shards:
        broken = shard in found.repaired
        wait = 0.0 if broken else PREVIEW_SECONDS
        with compare(
            definition, since=since, after=after, shard=shard.shard, final=broken, wait=wait
        ) as rows:
            ids += (
                row.id for row in missing_rows.publishable(pipeline, rows, include_unknown=include_unknown)
            )
    return ids


def _skip_slots(pipeline: Pipeline, found: RecoveryPlan) -> list[tuple[Pipeline, int]]:
    """Stop the broken shards and advance their slots. Return each with what `cutover.establish` does."""
    shards = [pipeline.of(shard) for shard in found.repaired]
    before = [_stop(shard) for shard in shards]
    skipped: list[tuple[Pipeline, int]] = []
    for shard in shards:
        try:
            skipped.append((shard, _skip_slot(shard, found)))
        except TransactionStaysOpen:
            for unchanged, state in list(zip(shards, before, strict=True))[len(skipped) :]:
                _restore(unchanged, state, drop_slot=unchanged.definition in found.lost)
            raise
    return skipped


def _restore(shard: Pipeline, before: _ConnectorState | None, *, drop_slot: bool) -> None:
    """Undo `_stop`, and drop the slot if this recovery has made it."""
    if drop_slot:
        slots.drop(shard.conn, shard.slot)
    if before is None:
        return
    client, name = shard.client, shard.connector
    if before.position is None:
        client.reset_offsets(name)
    else:
        client.set_offset(name, before.position)
    if before.state == "PAUSED":
        client.pause(name)
    elif before.state != "STOPPED":
        client.resume(name)


def _skip_slot(shard: Pipeline, found: RecoveryPlan) -> int:

    def check() -> None:
        # An event without a row may have been written since the plan looked at the slot.
        if reason := cutover.why_slot_has_more(shard.conn, shard.definition):
            cutover.resume(shard, _is_unfinished)
            _refuse_to_skip_slot(shard.definition, found.cause, reason)

    _create_slot(shard)
    if _is_corrected(shard.definition, shard.client.config(shard.connector)):
        apply_while_stopped(shard)
    return cutover.establish(shard, check=check if shard.definition in found.readable else None)


def _start(pipeline: Pipeline, found: RecoveryPlan) -> None:
    if len(found.repaired) < len(pipeline.definition.shards):
        for shard in pipeline.shards:
            cutover.stop_for_failover(shard)
        # Resuming the connector would not recreate a missing object, such as the heartbeat table.
        provision.apply_postgres(pipeline)
    if pipeline.definition.connect.has_api:
        _start_connectors(pipeline)
    else:
        cutover.wait_for_canary(pipeline)
    origin.record_if_missing(pipeline.conn, pipeline.definition, pipeline.on_progress)
    with suppress(psycopg.errors.InsufficientPrivilege):
        gap_table.mark_repaired(pipeline.conn, pipeline.definition)


def _start_connectors(pipeline: Pipeline) -> None:
    for shard in pipeline.shards:
        config = shard.client.config(shard.connector)
        if config is not None and identity.is_readdressed(shard.definition, config):
            debezium_connector.register(shard)  # its slot has survived a failover
    cutover.start_connectors(pipeline, outdated=_is_unfinished)


def _without_repetitions(on_progress: OnProgress) -> OnProgress:
    """Leave out what provisioning says about objects that need nothing, and its advice to recover."""
    return lambda text: None if text.endswith((": present", f"then: {RECOVER}")) else on_progress(text)


def _record(shard: Pipeline, gap: Gap) -> None:
    with suppress(psycopg.errors.InsufficientPrivilege):
        gap_table.record(shard.conn, shard.definition, gap)


def _stop(shard: Pipeline) -> _ConnectorState | None:
    """Stop the connector, record that a recovery is in progress, and return how the connector was.

    Normally this function sets the connector's offset to UNFINISHED_OFFSET, which is never a real WAL
    position. If the connector does not exist, it records a gap instead.
    """
    client, name = shard.client, shard.connector
    if client.config(name) is None:
        _record(shard, _UNFINISHED)
        return None
    stored, status = client.offsets(name), client.status(name)
    detach(shard, lambda known: client.set_offset(known, UNFINISHED_OFFSET), again="recover")
    shard.on_progress(f"connector {name} is stopped; its offset was {dict(stored.raw) if stored else 'none'}")
    return _ConnectorState(status.state if status else "STOPPED", stored.resume_at if stored else None)


def _create_stopped(pipeline: Pipeline) -> None:
    """Create a missing connector without starting it: Connect keeps the offset of one that was deleted."""
    if pipeline.client.config(pipeline.connector) is None:
        apply_while_stopped(pipeline)
        _stop(pipeline)


def _create_slot(shard: Pipeline) -> None:
    if slots.is_lost(shard.conn, shard.slot):
        slots.drop(shard.conn, shard.slot)
        shard.on_progress(f"slot {shard.slot}: dropped because it was lost")
    provision.apply_postgres(shard)


def _is_unfinished(stored: SourceOffset | None) -> bool:
    return stored is not None and stored.resume_at == UNFINISHED_OFFSET
