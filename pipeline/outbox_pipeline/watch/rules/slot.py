"""Rules that detect problems with the slot, shards, publication, outbox table and offset.

A rule without `setups` is registered only for an outbox that a connector publishes. `position` returns None
if PostgreSQL did not respond, or is a standby that the connector does not read.
"""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.connector.config_view import FOLLOW_THE_SLOT
from outbox_connectors.definition import Capture
from outbox_connectors.findings import Detail, Finding, NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import duration, size
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.database_checks.database_checks import LATE_PUBLICATION
from outbox_pipeline.servers.plan import APPLY
from outbox_pipeline.servers.postgres import catalog, lsn, shard_layout
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.servers.postgres.positions import (
    RECOVER,
    RECOVERY,
    SET_UP,
    UNFINISHED_OFFSET,
    PositionCode,
)
from outbox_pipeline.servers.postgres.publication_faults import PublicationFault, faults_of
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.watch.estimates import checkpoints
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import NO_TASK, Effect, Setup, VerdictKind
from outbox_pipeline.watch.rules.figures import TIME_LEFT, growth, wal_figures
from outbox_pipeline.watch.rules.next_steps import (
    add_table,
    change_publication,
    identifier,
    limit_wal,
    quoted,
    set_logged,
    table,
)
from outbox_pipeline.watch.rules.slot_and_offset import (
    confirmed_before,
    position,
    reader_passed_offset,
    seen_before,
)
from outbox_pipeline.watch.sources.sample import PostgresSample, ServerSettings, WatchedNames

_TABLES_WITH_COLUMN = "SELECT table_schema, table_name FROM information_schema.columns WHERE column_name = $1"
_REASONS = {
    "wal_removed": "it exceeded max_slot_wal_keep_size and a checkpoint removed its WAL",
    "rows_removed": "recovery on a standby removed catalog rows that the slot needed",
    "wal_level_insufficient": "wal_level on the primary was lowered below logical",
    "idle_timeout": "it was inactive for longer than idle_replication_slot_timeout",
}


@VerdictKind(
    "slot_lost",
    "slot",
    "The replication slot is lost",
    Severity.CRITICAL,
    precedence=140,
    effect=Effect.STANDSTILL,
    explains=NO_TASK,
    gap="slot {0.slot} was lost",
)
def slot_lost(facts: Facts) -> Problem | None:
    """Report that PostgreSQL has invalidated the slot, with the reason and the last confirmed position."""
    slot, finding = facts.slot, position(facts, PositionCode.SLOT_LOST)
    if slot is None or finding is None:
        return None

    reason, meaning = loss_of(slot)
    up_to = (
        "the slot's position" if slot.confirmed_lsn is None else f"position {lsn.text(slot.confirmed_lsn)}"
    )
    return Problem(
        f"slot {slot.name} is lost ({reason}), because {meaning}",
        finding.next_step,
        evidence={"reason": reason, "wal_status": slot.wal_status, "confirmed_flush_lsn": slot.confirmed_lsn},
        severity=finding.severity,
        explanation=(
            f"Events after {up_to} will be missing from Kafka until they are republished from the outbox "
            "table",
        ),
    )


def loss_of(slot: Slot) -> tuple[str, str]:
    """Return PostgreSQL's invalidation reason for a lost slot, and an explanation of that reason."""
    # On PostgreSQL 16, `conflicting` is also true for wal_removed. Only that reason clears restart_lsn.
    conflicts = slot.conflicting and slot.restart_lsn is not None
    reason = slot.invalidation_reason or ("rows_removed" if conflicts else "wal_removed")
    return reason, _REASONS.get(reason, "the server invalidated it")


def _awaits_relay(facts: Facts) -> bool:
    """Return whether a relay is set up but has never run, and there is no evidence of an earlier slot."""
    relay = facts.postgres.relay if facts.postgres else None
    if relay is None or not relay.set_up or relay.stored is not None or relay.unreadable:
        return False
    finding = position(facts, PositionCode.SLOT_MISSING)
    return finding is not None and finding.next_step == SET_UP


@VerdictKind(
    "slot_missing",
    "slot",
    "The replication slot does not exist",
    Severity.CRITICAL,
    precedence=200,
    effect=Effect.STANDSTILL,
    explains=NO_TASK,
    gap="slot {0.slot} did not exist",
)
def slot_missing(facts: Facts) -> Problem | None:
    """Report that the slot does not exist.

    No WAL is being retained. If the connector starts, it creates a new slot at the current WAL position.
    If a relay is set up but has never run, the advice is to start it, since a relay needs no slot.
    """
    postgres, finding = facts.postgres, position(facts, PositionCode.SLOT_MISSING)
    if postgres is None or finding is None:
        return None

    if _awaits_relay(facts):
        return Problem(
            "no events are being published, because the relay has never run and there is no replication slot",
            NextStep(
                sentence("start the relay. To use a connector instead, run {}", outboxctl("apply")),
                (outboxctl("relay"),),
            ),
        )

    absence = f"slot {facts.names.slot} does not exist on this server"
    if seen_before(facts):
        absence += ", although it did a moment ago"
    return Problem(
        absence,
        finding.next_step,
        evidence={
            "slots": [slot.name for slot in postgres.slots],
            "stored_offset": facts.connect.offset_lsn if facts.connect else None,
        },
        severity=finding.severity,
        explanation=("Events committed since the slot disappeared exist only in the outbox table",),
    )


@VerdictKind(
    "slot_foreign",
    "slot",
    "The slot does not belong to this pipeline",
    Severity.CRITICAL,
    precedence=220,
    setups=Setup.CONNECTOR,
    explains=NO_TASK,
)
def slot_foreign(facts: Facts) -> Problem | None:
    """Report a slot that has the expected name but cannot be used by the connector.

    The slot is unusable if it is physical or temporary, or if its plug-in or database differs from the
    connector's.
    """
    slot, finding = facts.slot, position(facts, PositionCode.SLOT_FOREIGN)
    if slot is None or finding is None:
        return None
    evidence = {"kind": slot.kind, "plugin": slot.plugin, "database": slot.database}
    return Finding.of(finding, code=finding.code, evidence=evidence)


@VerdictKind(
    "slot_unreserved",
    "slot",
    "The next checkpoint will invalidate the slot",
    Severity.CRITICAL,
    precedence=240,
    setups=Setup.ANY_SLOT,
    effect=Effect.STANDSTILL,
)
def slot_unreserved(facts: Facts) -> Problem | None:
    """Report that the slot has exceeded its WAL limit but is not lost yet.

    PostgreSQL will invalidate the slot at the end of the next checkpoint. Until then, raising
    `max_slot_wal_keep_size` can save the slot.
    """
    slot, postgres = facts.slot, facts.postgres
    if slot is None or postgres is None or not slot.unreserved or facts.is_copy:
        return None

    settings = postgres.server.settings
    checkpoint_in_seconds = checkpoints.next_start(postgres.server, facts.wal_rate)
    needed_bytes = (facts.retained or 0) * 2
    new_limit = f"{max(1, -(-needed_bytes // (1024 * 1024)))}MB"  # rounded up
    setting, allowed = _limit(settings)

    when = f"until the end of the next checkpoint, {_due(checkpoint_in_seconds)}"
    if facts.on_standby:
        when = "until this standby's next restartpoint, which may come at any time"
    return Problem(
        f"slot {slot.name} has exceeded {setting} ({size(allowed)}){_beyond(slot)} and is about to "
        "be lost, but can still be saved",
        limit_wal(
            postgres.server,
            new_limit,
            "check the free disk space first, then raise the limit. Do not run CHECKPOINT, because that "
            "would invalidate the slot",
        ),
        evidence={
            "safe_wal_size": slot.safe_wal_bytes,
            "retained": facts.retained,
            "next_checkpoint": checkpoint_in_seconds,
        },
        details=(Detail(TIME_LEFT, when), growth(facts.wal_rates)),
    )


def _limit(settings: ServerSettings) -> tuple[str, int]:
    """Return `(setting name, bytes)` for the limit on the WAL that a slot can retain.

    The limit is wal_keep_size or max_slot_wal_keep_size, whichever is larger (see slotfuncs.c in
    PostgreSQL).
    """
    cap, keep = settings.slot_cap_bytes or 0, settings.wal_keep_bytes
    return ("wal_keep_size", keep) if keep > cap else ("max_slot_wal_keep_size", cap)


def _beyond(slot: Slot) -> str:
    """Format the amount by which the slot exceeds its WAL limit, or return "" if the amount is zero.

    It can be zero for a slot that is over the limit, because PostgreSQL calculates in whole WAL segments.
    """
    past = -(slot.safe_wal_bytes or 0)
    return f" by {size(past)}" if past > 0 else ""


def _due(seconds: float) -> str:
    """Return a phrase saying that the next checkpoint starts within `seconds`."""
    return (
        "which may already have started"
        if seconds < 1
        else f"which starts in {duration(seconds)} at the latest"
    )


@VerdictKind(
    "publication_missing",
    "table",
    "The publication does not exist",
    Severity.CRITICAL,
    precedence=260,
    explains=NO_TASK | {"connector_flapping"},
    gap="publication {0.publication} was missing",
)
def publication_missing(facts: Facts) -> Problem | None:
    """Report a publication that does not exist, or that is newer than some of the changes in the slot."""
    postgres, names = facts.postgres, facts.names
    if postgres is None or facts.read_elsewhere or _awaits_relay(facts):
        return None
    if postgres.publication is not None:
        late = next((problem for problem in postgres.problems if problem.code == LATE_PUBLICATION), None)
        if late is None:
            return None
        step = late.next_step if names.capture is Capture.TABLES else RECOVERY
        return Problem.of(late, next_step=step, severity=None)

    if postgres.server.major >= 18:
        effect = (
            "The connector will never see rows written in the meantime, and PostgreSQL 18 reports no error"
        )
    else:
        effect = "As a result, the connector cannot read the slot and retries forever"
    return Problem(
        f"publication {names.publication} does not exist in database {names.database}",
        NextStep(
            "create the publication again, then publish the rows that were skipped in the meantime",
            (APPLY, RECOVER),
        ),
        evidence={"server_version": postgres.server.version},
        explanation=(effect,),
    )


@VerdictKind(
    "table_missing",
    "table",
    "The outbox table does not exist",
    Severity.CRITICAL,
    precedence=280,
    setups=Setup.OUTBOX | Setup.RELAY,
    precedence_in={Setup.RELAY: 150},
    effect=Effect.UNVERIFIED,
    gap="table {0.table} was missing or renamed",
)
def table_missing(facts: Facts) -> Problem | None:
    """Report that the outbox table does not exist. Creating it is suggested only for a new installation."""
    postgres, names = facts.postgres, facts.names
    if postgres is None or postgres.outbox is not None:
        return None
    return Problem(
        f"table {names.table} does not exist in database {names.database}, or was renamed",
        _find_table(names) if _was_set_up(facts, postgres) else SET_UP,
    )


def _was_set_up(facts: Facts, postgres: PostgresSample) -> bool:
    """Return whether a slot, a publication or a relay's state shows that the outbox once existed."""
    relay = postgres.relay
    return bool(facts.slot or postgres.publication or (relay and (relay.set_up or relay.stored)))


def _find_table(names: WatchedNames) -> NextStep:
    """Return a step that searches for a missing outbox table. Recreating the table would hide the problem."""
    return NextStep(
        "run this query to list the tables that have the outbox's key column. If the outbox table was "
        "renamed, rename it back or set outbox.table to the new name. If it was dropped, restore it",
        (psql(_TABLES_WITH_COLUMN.replace("$1", quoted(names.key_column))),),
    )


@VerdictKind(
    "table_not_published",
    "table",
    "The publication leaves out events",
    Severity.CRITICAL,
    precedence=300,
    gap="publication {0.publication} did not publish every row of {0.table}",
)
def table_not_published(facts: Facts) -> Problem | None:
    """Return a finding if the PostgreSQL publication omits some or all inserts into the outbox.

    The omitted rows never reach Kafka, and no error is raised.
    """
    postgres, names = facts.postgres, facts.names
    if postgres is None or postgres.publication is None or postgres.outbox is None:
        return None

    publication, name = postgres.publication, identifier(names.publication)
    faults = faults_of(publication, names.table, wrong_filter=publication.row_filter)
    advice = "repair the publication, then publish the rows that were skipped"
    if PublicationFault.NOT_COVERED in faults and postgres.outbox.unlogged:
        problem = f"table {names.table} is unlogged, so it cannot be in publication {names.publication}"
        repair = set_logged(names) if publication.all_tables else set_logged(names, add_table(names))
        advice += ". Choose a quiet time, because writes are blocked while the table is rewritten"
    elif PublicationFault.EXCLUDED in faults:
        problem = f"table {names.table} is in the EXCEPT list of publication {names.publication}"
        repair = change_publication(names, publication.ending_exclusion(names.publication, [names.table]))
        advice += f". {catalog.REPLACES_EXCLUSIONS}"
    elif PublicationFault.NOT_COVERED in faults:
        problem = f"table {names.table} is not in publication {names.publication}"
        repair = change_publication(names, add_table(names))
    elif PublicationFault.NO_INSERTS in faults:
        problem = f"publication {names.publication} does not publish inserts"
        operations = ", ".join(("insert", *publication.operations))  # other readers may need them
        repair = change_publication(names, f"ALTER PUBLICATION {name} SET (publish = {quoted(operations)})")
    elif PublicationFault.WRONG_FILTER in faults:
        problem = f"publication {names.publication} has a WHERE clause, so it publishes only some rows"
        if names.shard:
            problem = f"publication {names.publication} does not have the row filter of its shard"
        # SET TABLE would take the publication's other tables out of it.
        drop = f"ALTER PUBLICATION {name} DROP TABLE {table(names.table)}"
        repair = change_publication(names, drop, add_table(names))
    else:
        return None

    return Problem(
        problem,
        NextStep(advice, (repair, RECOVER)),
        explanation=("Rows written in the meantime are skipped without any error and never reach Kafka",),
    )


@VerdictKind(
    "history_diverged",
    "connector",
    "The stored offset does not fit this server's WAL",
    Severity.CRITICAL,
    precedence=360,
    setups=Setup.CONNECTOR,
)
def history_diverged(facts: Facts) -> Problem | None:
    """Report a stored offset that points into WAL which this server does not have, as after a restore."""
    finding = position(facts, PositionCode.HISTORY_DIVERGED)
    if finding is None or facts.connect is None or facts.postgres is None:
        return None
    return replace(
        finding.introduced(f"connector {facts.names.connector}: "),
        evidence={
            "stored_offset": facts.connect.offset_lsn,
            "wal_position": facts.postgres.server.wal_position,
        },
    )


@VerdictKind(
    "offset_behind_slot",
    "connector",
    "The stored offset is behind the slot",
    Severity.CRITICAL,
    precedence=380,
    setups=Setup.CONNECTOR,
    explains=NO_TASK,
    gap="the stored offset was older than the slot's oldest WAL",
)
def offset_behind_slot(facts: Facts) -> Problem | None:
    """Report that the slot no longer has the WAL at which the connector would resume.

    The message gives the slot's position from an earlier sample, if there is one (see `confirmed_before`).
    """
    slot, connect = facts.slot, facts.connect
    finding = position(facts, PositionCode.OFFSET_BEHIND_SLOT)
    if slot is None or connect is None or connect.offset_lsn is None or finding is None:
        return None
    # This is a marker left by an unfinished recovery, not a WAL position, so no distance can be reported.
    if connect.offset_lsn == UNFINISHED_OFFSET:
        return finding

    strategy = (connect.config or {}).get("offset.mismatch.strategy")
    if strategy in FOLLOW_THE_SLOT and reader_passed_offset(facts):
        return Problem(
            f"slot {slot.name} is ahead of the stored offset, as offset.mismatch.strategy={strategy} allows",
            NextStep(
                "configure a heartbeat, which keeps the stored offset current. If the slot was recreated or "
                f"read by another client, {finding.next_step.advice}"
            ),
            severity=Severity.WARNING,
            explanation=(
                "This is harmless if the connector only confirmed WAL that had no changes",
                "If the slot was recreated or read by another client, changes were skipped",
            ),
        )

    confirmed = confirmed_before(facts)
    if confirmed is None:
        confirmed = slot.confirmed_lsn or connect.offset_lsn
    return Problem(
        f"connector {facts.names.connector} will not start, because {size(confirmed - connect.offset_lsn)} "
        f"of unread WAL is no longer available in slot {slot.name}",
        finding.next_step,
        evidence={
            "stored_offset": connect.offset_lsn,
            "confirmed_flush_lsn": confirmed,
            "restart_lsn": slot.restart_lsn,
        },
        severity=finding.severity,
        explanation=(
            "Either the slot was recreated, or another client read from it",
            f"The connector has stored position {lsn.text(connect.offset_lsn)}, but the slot starts at "
            f"{lsn.text(confirmed)}",
        ),
    )


@VerdictKind(
    "offset_unreadable",
    "connector",
    "The stored offset cannot be read",
    Severity.CRITICAL,
    precedence=400,
    setups=Setup.CONNECTOR,
    explains=NO_TASK,
)
def offset_unreadable(facts: Facts) -> Problem | None:
    finding = position(facts, PositionCode.OFFSET_UNREADABLE)
    if finding is None:
        return None
    return finding.introduced(f"connector {facts.names.connector}: ")


def others_are_live(facts: Facts) -> bool:
    """Return whether the pipeline runs with a different shard count than its definition specifies.

    For example, the definition says 4 shards, but the pipeline still runs with 2. The definition then refers
    to slots that are not in use, so findings about those slots would be misleading, and `shards_differ` is
    the only rule that runs for the connectors.
    """
    return facts.postgres is not None and not facts.postgres.layout.serves(facts.names.shard_count)


@VerdictKind(
    "shards_differ",
    "slot",
    "The live shards differ from the definition",
    Severity.CRITICAL,
    precedence=120,
    setups=Setup.OUTBOX | Setup.OTHER_SHARDS,
    effect=Effect.UNVERIFIED,
)
def shards_differ(facts: Facts) -> Finding | None:
    """Report an unfinished reshard, or a number of live shards that differs from the definition.

    The finding is always critical if the definition's slots are not the ones in use.
    """
    if facts.postgres is None:
        return None
    finding = shard_layout.judge(facts.postgres.layout, facts.names.shard_count)
    if finding is None or not others_are_live(facts):
        return finding
    return replace(finding, severity=Severity.CRITICAL, details=wal_figures(facts))
