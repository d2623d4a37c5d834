"""Repair a pipeline whose connector cannot safely resume, and check that no event is missing.

Typical causes are a lost or dropped slot, a failover and a database restore. The steps are always the same:

1. Stop the connector.
2. Advance its slot past all committed outbox rows. This does not block writers.
3. Publish the missing rows, in order. A row that can never be published becomes a dead letter. If there is
   a usable checkpoint, only the rows that it does not list as delivered are compared.
4. Start the connector, which publishes the rows committed since step 2.
5. Audit all rows, and publish any that the checkpoint wrongly listed as delivered. Only this audit
   determines the result.
6. Check the slot and the connector again, because they may have broken during the audit.

In a sharded pipeline, only the broken shards go through these steps. The others keep delivering. If a
publisher works but has skipped rows, it keeps running while those rows are published. It is interrupted only
if the rows belong to a compacted topic, or if its slot must be converted to a failover slot.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from itertools import chain
from typing import Any

import psycopg

from outbox_connectors.connector.ownership import why_no_heartbeat
from outbox_connectors.definition import Definition, RowPolicy
from outbox_connectors.errors import Refused
from outbox_connectors.findings import Finding, Severity
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import provision
from outbox_pipeline.auditing import audit
from outbox_pipeline.auditing.audit import AuditReport
from outbox_pipeline.connect import offsets, registration, restart_guard, source_database
from outbox_pipeline.connect.answers import ConnectorStatus, SourceOffset
from outbox_pipeline.copies import refuse_copy
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import auxiliary, debezium_connector, preflight, tables
from outbox_pipeline.provision.pipeline import (
    apply_steps,
    apply_while_stopped,
    state_table_steps,
    upgrade_steps,
)
from outbox_pipeline.reconciliation import (
    NoResumePoint,
    OutboxRow,
    Reconciler,
    ResumePoint,
    compare,
    delivery,
    read_resume_point,
)
from outbox_pipeline.recovery import missing_rows, recover_external
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import Connection, time_limits
from outbox_pipeline.servers.plan import ObjectPlan
from outbox_pipeline.servers.postgres import (
    live_table,
    lsn,
    outbox_shape,
    position_column,
    row_format,
    shard_layout,
    slot_events,
    slots,
    snapshots,
)
from outbox_pipeline.servers.postgres.open_writers import TransactionStaysOpen
from outbox_pipeline.servers.postgres.outbox_shape import EventId
from outbox_pipeline.servers.postgres.positions import RECOVERABLE, UNFINISHED_OFFSET
from outbox_pipeline.servers.state import gap_table, origin, publisher
from outbox_pipeline.servers.state.gap_table import EVENTS_MISSING, RECOVERY_UNFINISHED, Gap
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.servers.state.relay_names import relay_names
from outbox_pipeline.switching import cutover, switch
from outbox_pipeline.switching.cutover import detach

# A working connector confirms within this time: Connect stores offsets, and then Debezium confirms them,
# every offset.flush.interval.ms, which is 60 s by default.
SETTLE_SECONDS = 150.0
RELAY_SETTLE_SECONDS = 10.0
PREVIEW_SECONDS = 10.0
_UNFINISHED = Gap(RECOVERY_UNFINISHED, "a recovery was unfinished")
_UNDECODABLE = "publication_missing"  # the verdict for a slot that is older than its publication
_NOT_RESUMED = "not_resumed"  # the code of a gap
_RESUMED = sentence(
    "delivery has resumed, and continues while all rows are compared. If you interrupt that comparison, "
    "nothing is verified until you run {} again",
    outboxctl("recover"),
)
_PUBLISH_STEP = "publish the rows that are missing"
_AUDIT_STEP = "while delivery continues, compare all rows with the topics to verify that no event is missing"


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """The diagnosis of a pipeline and the steps needed to recover it.

    `broken` is True if the connector cannot safely resume (for example, its slot is lost), or if its task has
    failed. A task that failed on a row would fail again after every restart. `broken` is also True if an
    earlier recovery is unfinished, the connector drops its slot on stop, or an external connector is not
    reading its slot.
    """

    code: str
    cause: str
    broken: bool
    steps: tuple[str, ...]
    broken_shards: tuple[Definition, ...] = ()
    readable_shards: tuple[Definition, ...] = ()  # broken shards whose slot can still be read
    lost_shards: tuple[Definition, ...] = ()  # broken shards whose slot is gone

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
    connector must be started first (see `instructions`). `new_fault` describes a slot or a connector that
    broke during the audit.
    """

    plan: RecoveryPlan
    published: int
    report: AuditReport | None
    dead_letters: Mapping[str, str]
    new_fault: str | None = None

    @property
    def instructions(self) -> list[str]:
        return recover_external.instructions(self.plan.broken_shards[0]) if self.report is None else []

    def document(self) -> dict[str, Any]:
        return {
            **self.plan.document(),
            "published": self.published,
            "dead_letters": [
                {"id": event_id, "cause": cause} for event_id, cause in self.dead_letters.items()
            ],
            "audit": None if self.report is None else self.report.document(),
            "new_fault": self.new_fault,
            "instructions": self.instructions,
        }


def check_identity(pipeline: Pipeline, *, moved: bool) -> None:
    """Raise Refused if this is a copy of the pipeline's database and `moved` is not set. Changes nothing.

    Even with `moved`, Refused is raised if the definition would point a connector at another database.
    """
    if moved:
        source_database.refuse_other_address(pipeline.conn, pipeline.definition, pipeline.client)
    else:
        refuse_copy(pipeline, ask_connect=not switch.is_relayed(pipeline))


def plan(pipeline: Pipeline, *, moved: bool = False) -> RecoveryPlan:
    """Diagnose every shard and return the recovery plan for the pipeline. Changes nothing.

    Raises Refused if a relay keeps no published rows, another client is reading the slot, the record format
    differs from the definition's, or a prerequisite is missing. Raises Unreachable if a server does not
    respond.
    """
    conn, definition = pipeline.conn, pipeline.definition
    if switch.is_relayed(pipeline):
        return _with_missing_events(pipeline, _relay_plan(conn, definition))

    debezium_connector.refuse_old_versions(pipeline)
    shard_layout.refuse_other(conn, definition)
    switch.refuse_unfinished(pipeline)
    registration.refuse_other_form(definition, pipeline.client)

    if definition.connect.has_api:
        plans = [diagnose(shard) for shard in pipeline.shards]
    else:
        plans = [_diagnose_external(pipeline)]
    _preflight(pipeline, broken=any(shard.broken for shard in plans), moved=moved)
    return _with_missing_events(pipeline, _with_added_position(pipeline, _combined(plans)))


def _with_added_position(pipeline: Pipeline, recovery: RecoveryPlan) -> RecoveryPlan:
    """Add a step for `outbox.add_position` if it is pending. This is the only step that blocks writers."""
    outbox = pipeline.definition.outbox
    if not tables.adds_position(live_table.read(pipeline.conn, outbox.table), outbox):
        return recovery
    step = f"apply outbox.add_position: {position_column.estimate_rewrite(pipeline.conn, outbox.table)}"
    return replace(recovery, steps=(step, *recovery.steps))


def _combined(plans: Sequence[RecoveryPlan]) -> RecoveryPlan:
    """Merge the plans of the shards. The cause is taken from the first broken shard, if there is one."""
    deciding = [shard for shard in plans if shard.broken] or plans
    return replace(
        deciding[0],
        steps=(*chain.from_iterable(shard.steps for shard in deciding), _AUDIT_STEP),
        broken_shards=tuple(chain.from_iterable(shard.broken_shards for shard in plans)),
        readable_shards=tuple(chain.from_iterable(shard.readable_shards for shard in plans)),
        lost_shards=tuple(chain.from_iterable(shard.lost_shards for shard in plans)),
    )


def _relay_plan(conn: Connection, definition: Definition) -> RecoveryPlan:
    if not relay_objects.read(conn, relay_names(definition)).history:
        raise Refused(
            "a relay publishes this outbox and keeps no published rows, so no events can be recovered",
            where=f"table {definition.outbox.table}",
            remedy=f"to accept a loss, run {outboxctl('write-off')}. After a restore, run "
            f"{outboxctl('switch --to relay')}",
        )
    return RecoveryPlan(
        Publisher.RELAY, "a relay publishes this outbox", broken=False, steps=(_PUBLISH_STEP, _AUDIT_STEP)
    )


def _with_missing_events(pipeline: Pipeline, recovery: RecoveryPlan) -> RecoveryPlan:
    """Use any recorded losses as the plan's cause, unless the pipeline is broken."""
    if not recovery.broken and (cause := auxiliary.describe_recorded_loss(pipeline)):
        return replace(recovery, code=EVENTS_MISSING, cause=cause)
    return recovery


def diagnose(pipeline: Pipeline) -> RecoveryPlan:
    """Examine one replication slot and its connector, and return a plan to repair them.

    Raises Refused if they have a problem that `outboxctl recover` cannot fix.
    """
    client, definition, name = pipeline.client, pipeline.definition, pipeline.connector
    config = client.config(name)
    positions = pipeline.read_positions(config)
    worst = offsets.verdicts(positions)[0]
    can_resume = worst.severity is not Severity.CRITICAL
    if not can_resume and worst.code not in RECOVERABLE:
        raise Refused(worst.cause, remedy=str(worst.next_step))

    status = client.status(name) if config is not None else None
    gaps = gap_table.read_open_gaps(pipeline.conn, definition)
    connector_fault = _connector_fault(pipeline, config, status) if can_resume else None
    if connector_fault is not None:
        worst = connector_fault
    elif can_resume and config is None and any(gap.code == _UNFINISHED.code for gap in gaps):
        worst = Finding(_UNFINISHED.cause, code=EVENTS_MISSING, severity=Severity.CRITICAL)

    cause = definition.about(worst.cause)
    if worst.severity is not Severity.CRITICAL:
        start = f"start connector {name} if necessary and wait for a canary"
        return RecoveryPlan(worst.code, cause, broken=False, steps=(start, _PUBLISH_STEP))

    cutover.refuse_operator(definition)  # a Kubernetes operator would restart the connector too early
    steps = _repair_steps(definition, positions, registered=status is not None)
    recovery = RecoveryPlan(worst.code, cause, broken=True, steps=steps, broken_shards=(definition,))
    if positions.slot is None or positions.slot.lost:
        return replace(recovery, lost_shards=(definition,))
    if connector_fault is not None and (connector_fault.code == _UNDECODABLE or _is_undecodable(pipeline)):
        return recovery  # the slot is not readable, so the recovery records a gap
    # An interrupted recovery has replaced the offset, but the slot has continued to collect events.
    if config is not None and (connector_fault is not None or _is_unfinished(client.offsets(name))):
        return replace(recovery, readable_shards=(definition,))
    return recovery


def _connector_fault(
    pipeline: Pipeline, config: Mapping[str, str] | None, status: ConnectorStatus | None
) -> Finding | None:
    """Return a problem that requires a repair even though the slot and offset are valid, or None.

    Raises Refused if the repair could lose events. This check may decode the slot and read the topics.
    """
    publication = pipeline.definition.postgres.publication
    if status is not None and status.failed:
        fault = Finding(
            f"the task has failed: {status.trace_line}", code="task_failed", severity=Severity.CRITICAL
        )
        risk = cutover.why_slot_has_more(pipeline.conn, pipeline.definition)
    elif _is_undecodable(pipeline):
        cause = f"slot {pipeline.slot} is older than publication {publication} and cannot be decoded"
        fault, risk = Finding(cause, code=_UNDECODABLE, severity=Severity.CRITICAL), None
    elif restart_guard.drops_slot(config):
        fault = Finding(restart_guard.DROPS_SLOT, code="slot_drop_on_stop", severity=Severity.CRITICAL)
        risk = None
        if pipeline.definition.outbox.rows is RowPolicy.DELETED:  # the slot is gone before it can be decoded
            risk = "the application may delete rows; if it does not, set outbox.rows: kept"
    else:
        return None

    if risk := risk or cutover.why_table_is_not_enough(pipeline):
        raise _refusal_to_skip_slot(pipeline.definition, fault.cause, risk)
    return fault


def _is_undecodable(shard: Pipeline) -> bool:
    return slots.is_undecodable_when_released(shard.conn, shard.definition)


def _diagnose_external(shard: Pipeline) -> RecoveryPlan:
    """Plan the recovery of an external connector from its slot alone. Waits up to 15 s for a reader.

    Raises Refused if the slot has no reader and skipping its changes could lose events.
    """
    definition = shard.definition
    diagnosis = recover_external.diagnose(shard)
    cause = diagnosis.cause
    if diagnosis.severity is Severity.OK:
        return RecoveryPlan(diagnosis.code, cause, broken=False, steps=("wait for a canary", _PUBLISH_STEP))

    is_readable = diagnosis.code == recover_external.NOT_READ and not _is_undecodable(shard)
    return RecoveryPlan(
        diagnosis.code,
        cause,
        broken=True,
        steps=tuple(recover_external.steps(shard, diagnosis)),
        broken_shards=(definition,),
        lost_shards=() if is_readable else (definition,),
    )


def _refusal_to_skip_slot(definition: Definition, cause: str, risk: str) -> Refused:
    return Refused(
        f"{cause}. A recovery skips the slot's unread changes and publishes them from the outbox table "
        f"instead. Here that could lose events: {risk}",
        where=f"connector {definition.connect.connector}",
        remedy="nothing was changed; see docs/how-to/operate/recover.md#a-row-that-stops-the-connector",
    )


def _needs_new_config(definition: Definition, config: Mapping[str, str] | None) -> bool:
    """Return whether the recovery must update the connector's configuration before starting it again.

    An update is needed for an adopted connector, for a connector that cannot deliver the final canary, and
    after a change of the database's address. It is also needed if `slot.drop.on.stop` is true, because the
    connector would drop the repaired slot the next time its task stops.
    """
    if config is None:
        return False
    if source_database.is_readdressed(definition, config):
        return True
    no_canary = why_no_heartbeat(definition, config, topic_exists=True) is not None
    return not definition.ownership.our_connector or restart_guard.drops_slot(config) or no_canary


def _preflight(pipeline: Pipeline, *, broken: bool, moved: bool) -> None:
    """Check the prerequisites that the recovery does not repair itself. Changes nothing."""
    conn, definition = pipeline.conn, pipeline.definition
    outbox = definition.outbox.table
    rights = {
        outbox.name: ("SELECT",),
        f"{outbox.name}_replay": ("SELECT", "INSERT", "UPDATE"),
    }

    def recovery_repairs(planned: ObjectPlan) -> bool:
        if planned.kind == debezium_connector.KIND:
            return moved and broken and debezium_connector.differs_in_database(planned)
        if planned.kind != slots.KIND or not broken:
            return False
        return slots.TOO_OLD in planned.changes or slots.is_lost(conn, planned.name)

    # Check whether `apply` could finish, apart from the objects that the recovery repairs.
    provision.check(pipeline, repaired_before=recovery_repairs, error=Refused)
    if live_table.read(conn, outbox) is None:  # without the table nothing else can be checked
        return

    row_format.read(conn, definition)  # raises Refused if records cannot be built from the rows
    position_column.require(
        conn, outbox_shape.read_planned(conn, definition.outbox), str(outboxctl("recover"))
    )
    preflight.check_before_cutover(
        pipeline,
        rights,
        new_tables=("replay", "dead_letter", "publisher"),
        creates_topics=definition.ownership.our_connector,
    )


def _repair_steps(
    definition: Definition, positions: offsets.Positions, *, registered: bool
) -> tuple[str, ...]:
    name, slot = definition.connect.connector, definition.postgres.slot
    steps = []
    if registered:
        steps.append(f"stop connector {name} and remove its offset")
    else:
        steps.append(f"connector {name} does not exist")
    if positions.slot is not None:
        steps.append(f"drop slot {slot}, which is lost" if positions.slot.lost else f"keep slot {slot}")
    return (
        *steps,
        "create the publication and the slot if they are missing",
        "wait for open transactions, and advance the slot to the end of the WAL",
        "publish, in order, the rows before that position that are missing from Kafka",
        f"start connector {name} and wait for a canary",
    )


@dataclass(slots=True)
class _MissingRowPublisher:
    """Finds, publishes and counts the missing rows during one recovery."""

    since: datetime | None
    after: int | None
    include_unknown: bool
    rate: float
    relayed: bool  # if set, an unpublishable row fails the recovery instead of becoming a dead letter
    resume_at: ResumePoint | None  # None: all rows are compared
    published: int = 0
    dead_letters: dict[str, str] = field(default_factory=dict)

    def find(
        self, pipeline: Pipeline, *, until: int | None = None, wait: float | None = None
    ) -> list[OutboxRow]:
        """Return the missing rows up to position `until`, in order.

        With `wait`, heartbeats are sent, and the running publisher has that many seconds to confirm its rows.
        Without `wait`, the publisher must be stopped, or rows in flight would be treated as missing.
        """
        return missing_rows.find(
            pipeline,
            since=self.since,
            after=self.after,
            until=until,
            wait=wait,
            include_unknown=self.include_unknown,
            resume_at=self.resume_at,
        )

    def publish(self, pipeline: Pipeline, cause: str, rows: list[OutboxRow]) -> int:
        """Publish the rows, skipping any that could overwrite a newer record. Return the count."""
        dead = None if self.relayed else self.dead_letters
        count = missing_rows.publish(pipeline, cause, rows, rate=self.rate, dead=dead)
        self.published += count
        return count


def recover(
    pipeline: Pipeline,
    *,
    since: datetime | None = None,
    delivered_until: int | None = None,
    rate: float = missing_rows.RATE,
    settle_seconds: float | None = None,
    include_unknown: bool = False,
    moved: bool = False,
) -> RecoveryResult:
    """Repair the pipeline and publish the outbox events that are missing from Kafka.

    It is safe to call this function again after an interruption. Events of the same aggregate are published
    in order. The exception is an event that the checkpoint wrongly lists as delivered, which is published
    only after the final audit finds it. Each missing event takes about 400 bytes of memory.

    Events before `since` and rows up to position `delivered_until` are skipped. With `moved`, this database
    is recorded as the pipeline's database. May raise Failed, Refused or Unreachable. If TransactionStaysOpen
    is raised, the connectors and their offsets are left unchanged.

    Takes the pipeline's lock, waiting up to two minutes for it. Publishes up to `rate` events per second. A
    running publisher has `settle_seconds` to confirm its rows; the default depends on the publisher.
    `include_unknown` also publishes rows that may have been delivered.
    """
    conn, definition = pipeline.conn, pipeline.definition
    pipeline = replace(pipeline, recovering=True)
    with pipeline.hold_lock():
        recovery = plan(pipeline, moved=moved)
        resume_at = _find_resume_point(pipeline, include_unknown=include_unknown)
        if recovery.broken_shards:
            cutover.await_writers(pipeline, new_slot=bool(recovery.lost_shards))

        apply_steps(pipeline, tuple(upgrade_steps(pipeline)))  # the gaps are recorded before the repair
        if moved:
            origin.record(conn, definition)
        relayed = switch.is_relayed(pipeline)
        if settle_seconds is None:
            settle_seconds = RELAY_SETTLE_SECONDS if relayed else SETTLE_SECONDS
        if not relayed:
            # This writes only if the relay is still stored as the publisher.
            publisher.store_connector(conn, definition, publisher.Why.RECOVERED)
        has_gap_table = gap_table.exists(conn, definition)
        _record_unread_slots(pipeline, recovery)

        missing = _MissingRowPublisher(since, delivered_until, include_unknown, rate, relayed, resume_at)
        if recovery.broken_shards and not definition.connect.has_api:
            publish = partial(missing.publish, pipeline, recovery.cause)
            recover_external.repair(pipeline, partial(missing.find, pipeline), publish)
            return RecoveryResult(recovery, missing.published, None, missing.dead_letters)

        if recovery.broken_shards:
            _repair(pipeline, recovery, missing)
        if not relayed:
            _start(pipeline, recovery)
        if recovery.broken_shards:
            pipeline.on_progress(str(_RESUMED))
        if recovery.broken_shards and not has_gap_table:
            # The gap table is created only now, so the first `_record_unread_slots` stored nothing. Until the
            # repair corrected it, an adopted connector might have captured that table.
            apply_steps(
                pipeline, [step for step in state_table_steps(pipeline) if step.kind == auxiliary.GAP]
            )
            _record_unread_slots(pipeline, recovery)

        if len(recovery.broken_shards) < len(definition.shards):
            _publish_beside_publisher(pipeline, recovery, missing, settle_seconds)
        report = _verify(pipeline, recovery, missing, settle_seconds)

    if resume_at and missing.published:  # otherwise `status` would still report these events as undelivered
        with Reconciler(definition) as reconciler:
            delivery.catch_up(reconciler, 0.0, pipeline.on_progress)
    new_fault = None if relayed else next(filter(None, map(_find_new_fault, pipeline.shards)), None)
    return RecoveryResult(recovery, missing.published, report, missing.dead_letters, new_fault)


def _find_new_fault(shard: Pipeline) -> str | None:
    """Return the reason why a repaired shard is not delivering, or None if it is healthy.

    The audit cannot detect this, because it covers only the rows that existed when it started.
    """
    if not shard.definition.connect.has_api:
        diagnosis = recover_external.judge_slot(shard)
        return diagnosis.cause if diagnosis.severity is Severity.CRITICAL else None

    client, name = shard.client, shard.connector
    for _ in time_limits.poll(time_limits.CONNECT_VISIBLE, 0.5, f"connector {name}", shard.on_progress):
        worst = offsets.verdicts(shard.read_positions(client.config(name)))[0]
        if worst.severity is Severity.CRITICAL:
            return shard.definition.about(worst.cause)

        status = client.status(name)
        if status is not None and status.failed:
            return f"the task of connector {name} has failed: {status.trace_line}"
        if status is not None and registration.is_working(status):
            return None
    return f"connector {name} is not running"


def _find_resume_point(pipeline: Pipeline, *, include_unknown: bool) -> ResumePoint | None:
    """Return the checkpoint to start the search from. If none is usable, report why and return None."""
    point = read_resume_point(pipeline.definition, include_unknown=include_unknown)
    if isinstance(point, NoResumePoint):
        pipeline.on_progress(f"all rows are compared before any is published, because {point.cause}")
        return None

    pipeline.on_progress("first comparing the rows that watch or status has not yet found in Kafka")
    return point


def _verify(
    pipeline: Pipeline, recovery: RecoveryPlan, missing: _MissingRowPublisher, settle_seconds: float
) -> AuditReport:
    """Audit all rows. If the first comparison was incomplete, publish any rows it missed and audit again.

    The audit also records the events that are still missing, and may close the gaps.
    """
    audit_all = partial(
        audit.audit, pipeline, since=missing.since, after=missing.after, settle_seconds=settle_seconds
    )
    report = audit_all(by="recover")

    has_missing_rows = bool(report.missing_ids) and report.missing > report.in_flight
    has_wanted_unknown_rows = missing.include_unknown and bool(report.unknown_ids)
    was_complete = missing.resume_at is None and not missing.relayed  # a relay was not waited for
    if was_complete or not (has_missing_rows or has_wanted_unknown_rows):
        return report

    pipeline.on_progress("the audit has found further rows that are missing from Kafka")
    missing.resume_at = None
    _publish_beside_publisher(pipeline, recovery, missing, settle_seconds)
    return audit_all(by="recover")


def _repair(pipeline: Pipeline, recovery: RecoveryPlan, missing: _MissingRowPublisher) -> None:
    """Stop the broken shards, advance their slots, and publish the missing rows that were skipped."""
    last_position = _skip_slots(pipeline, recovery)
    for shard in map(pipeline.of, recovery.broken_shards):
        rows = missing.find(shard, until=last_position)
        in_slot = slot_events.read_held_ids(shard.conn, shard.definition)  # they committed after the cutover
        missing.publish(shard, recovery.cause, [row for row in rows if row.id not in in_slot])
        _create_stopped(shard)


def _publish_beside_publisher(
    pipeline: Pipeline, recovery: RecoveryPlan, missing: _MissingRowPublisher, settle_seconds: float
) -> None:
    """Publish the rows that a running connector or relay has skipped.

    If one of them belongs to a compacted topic, the publisher is paused meanwhile.
    """
    pipeline.on_progress("comparing the rows with the topics")
    cause = recovery.cause if recovery.code == EVENTS_MISSING else "not delivered"
    # A relay's history already shows which rows it has published, so there is no confirmation to wait for.
    rows = missing.find(pipeline, wait=0.0 if missing.relayed else settle_seconds)
    if rows and not missing.relayed:
        _record_unseen_fault(pipeline)

    guard = missing_rows.prevent_overtaking(pipeline, rows, include_unknown=missing.include_unknown)
    with guard as still_missing:
        missing.publish(pipeline, cause, still_missing)


@snapshots.repeated_after_rewrite
def preview(
    pipeline: Pipeline,
    recovery: RecoveryPlan,
    *,
    since: datetime | None,
    after: int | None,
    include_unknown: bool = False,
) -> list[EventId]:
    """Return the ids of the events that a recovery is currently expected to publish. Changes nothing.

    Waits up to PREVIEW_SECONDS for the rows in flight of each working connector. If a shard is broken, only
    the rows that a recovery would compare first are checked, because a long preview would prolong the outage.
    """
    definition = pipeline.definition
    if live_table.read(pipeline.conn, definition.outbox.table) is None:
        return []
    if "position" not in outbox_shape.read(pipeline.conn, definition.outbox).columns:
        after = None  # the recovery adds the column

    resume_at = _find_resume_point(pipeline, include_unknown=include_unknown) if recovery.broken else None
    if resume_at:
        pipeline.on_progress(f"a dry run skips the other rows; run {outboxctl('audit')} to compare all rows")

    ids: list[EventId] = []
    for shard in definition.shards:
        broken = shard in recovery.broken_shards
        wait = 0.0 if broken or switch.is_relayed(pipeline) else PREVIEW_SECONDS
        with compare(
            definition,
            since=since,
            after=after,
            shard=shard.shard,
            final=broken,
            wait=wait,
            resume_at=resume_at,
            on_progress=pipeline.on_progress,
        ) as comparison:
            has_start = since is not None or after is not None
            rows = missing_rows.find_publishable(
                pipeline, comparison, include_unknown=include_unknown, has_start=has_start
            )
        ids += (row.id for row in rows)
    return ids


def _skip_slots(pipeline: Pipeline, recovery: RecoveryPlan) -> int:
    """Stop the broken shards and advance their slots. Return an upper bound on the skipped positions.

    First replaces lost or missing slots, updates the connectors' configurations if necessary, and waits for
    open transactions. Raises Refused if a readable slot may hold an event without a row. If Refused or
    TransactionStaysOpen is raised, no slot has been advanced, and all shards are restored to their previous
    state.
    """
    to_restore = {shard.slot: (shard, _stop(shard)) for shard in map(pipeline.of, recovery.broken_shards)}

    def check() -> None:
        for shard in map(pipeline.of, recovery.readable_shards):
            # An event without a row may have been written since the plan looked at the slot.
            if risk := cutover.why_slot_has_more(shard.conn, shard.definition):
                # Resume from the slot, because the previous offset may be left from an unfinished recovery.
                del to_restore[shard.slot]
                cutover.resume(shard, _is_unfinished)
                raise _refusal_to_skip_slot(shard.definition, recovery.cause, risk)
        to_restore.clear()  # once its slot is advanced, a connector must wait for the skipped rows

    try:
        for shard in map(pipeline.of, recovery.broken_shards):
            _create_slot(shard)
            if _needs_new_config(shard.definition, shard.client.config(shard.connector)):
                apply_while_stopped(shard)
        return cutover.establish(pipeline, check=check, shards=recovery.broken_shards)
    except (Refused, TransactionStaysOpen):
        for shard, before in to_restore.values():
            _restore(shard, before, drop_slot=shard.definition in recovery.lost_shards)
        raise


def _restore(shard: Pipeline, before: _ConnectorState | None, *, drop_slot: bool) -> None:
    """Undo `_stop`, and drop the slot if this recovery created it.

    `before` is None if the connector did not exist. In that case, the gap recorded by `_stop` stays open.
    """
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


def _start(pipeline: Pipeline, recovery: RecoveryPlan) -> None:
    """Start the connectors, wait for a canary, and record that the pipeline is repaired."""
    if len(recovery.broken_shards) < len(pipeline.definition.shards):
        for shard in pipeline.shards:
            cutover.stop_if_slot_lacks_failover(shard)
        # `_repair` has provisioned only the broken shards. The others may need the failover flag on their
        # slot, or lack an object, such as the heartbeat table, that resuming a connector would not recreate.
        provision.apply_postgres(pipeline)

    if pipeline.definition.connect.has_api:
        _start_connectors(pipeline)
    else:
        cutover.wait_for_canary(pipeline)

    with suppress(psycopg.errors.InsufficientPrivilege):
        gap_table.mark_repaired(pipeline.conn, pipeline.definition)  # gaps that stand for a loss stay open


def _start_connectors(pipeline: Pipeline) -> None:
    for shard in pipeline.shards:
        config = shard.client.config(shard.connector)
        if config is not None and source_database.is_readdressed(shard.definition, config):
            debezium_connector.register(shard)  # its slot has survived a failover
    cutover.start_connectors(pipeline, outdated=_is_unfinished)


def _record_unread_slots(pipeline: Pipeline, recovery: RecoveryPlan) -> None:
    """Record a gap for each slot that cannot be checked for events that have no outbox row."""
    for shard in map(pipeline.of, recovery.broken_shards):
        if shard.definition in recovery.lost_shards:
            _record_gap(shard, Gap(recovery.code, f"slot {shard.slot} was lost or missing"))
        elif shard.definition not in recovery.readable_shards and pipeline.definition.connect.has_api:
            _record_gap(shard, Gap(_NOT_RESUMED, f"the connector could not resume from slot {shard.slot}"))
        elif recovery.code == "slot_drop_on_stop":
            _record_gap(shard, Gap(recovery.code, f"the connector dropped slot {shard.slot} when it stopped"))


def _record_unseen_fault(pipeline: Pipeline) -> None:
    """Record a gap if events were skipped before the outbox was protected against deletes.

    Does nothing if a gap is already open. The trigger for `outbox.rows: kept` does not protect earlier
    events, so some skipped events may have no row. Without a gap, the verdict would become `healthy` once the
    remaining rows are published.
    """
    definition = pipeline.definition
    if definition.outbox.rows is RowPolicy.DELETED or delivery.read_rows_kept(definition):
        return
    if not gap_table.read_open_gaps(pipeline.conn, definition):
        _record_gap(
            pipeline.shards[0], Gap(EVENTS_MISSING, "events were skipped while rows could be deleted")
        )


def _record_gap(shard: Pipeline, gap: Gap) -> None:
    """Record a gap. Does nothing if the gap table is missing, untrusted or not writable by this role."""
    with suppress(psycopg.errors.InsufficientPrivilege):
        gap_table.record(shard.conn, shard.definition, gap)


def _stop(shard: Pipeline) -> _ConnectorState | None:
    """Stop the connector, record that a recovery is in progress, and return its previous state.

    Normally this function sets the connector's offset to UNFINISHED_OFFSET, which is never a real WAL
    position. If the connector does not exist, it records a gap instead, and returns None.

    Waits for the slot to be released and for the task to exit. Each wait is limited to three minutes.
    """
    client, name = shard.client, shard.connector
    if client.config(name) is None:
        _record_gap(shard, _UNFINISHED)
        return None

    stored, status = client.offsets(name), client.status(name)
    detach(shard, lambda known: client.set_offset(known, UNFINISHED_OFFSET), again="recover")

    position = stored.resume_at if stored else None
    was = "" if position in (None, UNFINISHED_OFFSET) else f"; its offset was {lsn.shown(position)}"
    shard.on_progress(f"connector {name} is stopped{was}")
    return _ConnectorState(status.state if status else "STOPPED", position)


def _create_stopped(pipeline: Pipeline) -> None:
    """Create a missing connector in the stopped state, because Connect may still have its old offset."""
    if pipeline.client.config(pipeline.connector) is None:
        apply_while_stopped(pipeline)
        _stop(pipeline)


def _create_slot(shard: Pipeline) -> None:
    """Drop the slot if it is lost, then create whatever is missing in PostgreSQL."""
    if slots.is_lost(shard.conn, shard.slot):
        slots.drop(shard.conn, shard.slot)
        shard.on_progress(f"slot {shard.slot}: dropped because it was lost")
    provision.apply_postgres(shard)


def _is_unfinished(stored: SourceOffset | None) -> bool:
    return stored is not None and stored.resume_at == UNFINISHED_OFFSET
