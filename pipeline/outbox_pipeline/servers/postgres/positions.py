"""Check whether a connector can resume, given its slot and the offset stored by Kafka Connect. No I/O.

To run the check, build a `SlotAndOffset` and call `judge`. `connect.offsets` defines the four WAL positions
that are compared.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address

from psycopg import sql

from outbox_connectors.connector.config_view import FOLLOW_THE_SLOT
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.masking import holds_reference
from outbox_connectors.shared.text.shell import Command, outboxctl
from outbox_pipeline.servers.plan import APPLY, FieldChange
from outbox_pipeline.servers.postgres import lsn
from outbox_pipeline.servers.postgres.catalog import Sender, Slot
from outbox_pipeline.servers.postgres.shell_commands import psql

PLUGIN = "pgoutput"
# recover stops the connector first: nothing may read the slot while slot and offset are rebuilt.
RECOVER = outboxctl("recover")
RECOVERY = NextStep(
    "publish the missing events from the table; add --dry-run to preview the recovery",
    (RECOVER,),
)
SET_UP = NextStep("create what is missing", (APPLY,))

_SLOT = "SELECT * FROM pg_replication_slots WHERE slot_name = $1"
_SESSION = "SELECT usename, application_name, client_addr, backend_start FROM pg_stat_activity WHERE pid = $1"
_END_SESSION = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
    "WHERE pid = {} AND floor(extract(epoch FROM backend_start)) = {}"
)
_APPLICATION = "driver.ApplicationName"  # passed on to the JDBC driver
_PLUGIN_OF_DEBEZIUM = "decoderbufs"  # Debezium's default for plugin.name
_SNAPSHOTS_WITHOUT_OFFSET = frozenset({"initial", "always", "when_needed", "initial_only"})

UNFINISHED_OFFSET = 1  # marks an unfinished recovery: an LSN that no slot can start from


class PositionCode(StrEnum):
    """The codes for the combined state of a slot and its stored offset.

    Alerts and scripts match on these codes, so they must never change.
    """

    SLOT_MISSING = "slot_missing"
    SLOT_FOREIGN = "slot_foreign"
    SLOT_LOST = "slot_lost"
    SLOT_TAKEN = "slot_taken"
    OFFSET_BEHIND_SLOT = "offset_behind_slot"
    HISTORY_DIVERGED = "history_diverged"
    OFFSET_UNREADABLE = "offset_unreadable"
    SNAPSHOT_AHEAD = "snapshot_ahead"
    RESUMES = "resumes"


# The states that `outboxctl recover` repairs if their severity is critical.
RECOVERABLE = frozenset(
    {
        PositionCode.SLOT_MISSING,
        PositionCode.SLOT_LOST,
        PositionCode.OFFSET_BEHIND_SLOT,
        PositionCode.HISTORY_DIVERGED,
        PositionCode.OFFSET_UNREADABLE,
    }
)


class HolderKind(StrEnum):
    """The kind of process that holds a slot."""

    CONNECTOR = "connector"
    OTHER = "other"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class StoredOffset:
    """The offset that Kafka Connect has stored. `position` is its LSN, or None if that is not a number."""

    position: int | None


@dataclass(frozen=True, slots=True)
class SlotAndOffset:
    """The facts from which `judge` decides whether a connector can resume without losing events.

    `slot` is None if the slot does not exist, and `offset` is None if Kafka Connect has stored none.
    `log_end` is the current end of the WAL, or None if unknown. Set `slot_existed` if a missing slot is known
    to have existed before, which means that events may have been lost.
    """

    slot_name: str
    database: str
    slot: Slot | None
    offset: StoredOffset | None
    log_end: int | None
    plugin: str = PLUGIN
    snapshot_mode: str = "no_data"
    mismatch_strategy: str = "no_validation"
    slot_existed: bool = False
    diverged: bool = False  # True if the offset is known to predate a restore or failover
    holder: HolderKind = HolderKind.CONNECTOR  # of the slot, if a process holds it
    task_runs: bool = True  # whether the connector's task is known to be running


@dataclass(frozen=True, slots=True)
class LogMark:
    """A past reading of the server's WAL position.

    At time `at` (epoch seconds), the WAL had not grown beyond the LSN `position`.
    """

    at: float
    position: int


def contradicts(position: int, reached_at: float, marks: Iterable[LogMark], tolerance: float) -> bool:
    """Return whether the server's WAL position has gone backwards, as it does after a restore. Pure.

    The WAL is known to have reached `position` at time `reached_at`. `marks` are readings of the WAL position
    at other times. The result is True if a later reading is lower: for example, 900 at 10:00, but 500 at
    10:05. Only readings taken more than `tolerance` seconds after `reached_at` count.

    Past readings are needed because the evidence disappears. After a restore, the connector skips new rows
    until the WAL has grown to the stored offset again. From then on, the slot and the offset look normal.
    """
    return any(mark.at > reached_at + tolerance and mark.position < position for mark in marks)


def expected_plugin(config: Mapping[str, str] | None) -> str:
    """Return the connector's logical decoding plug-in, assuming pgoutput if `config` is None."""
    return PLUGIN if config is None else config.get("plugin.name", _PLUGIN_OF_DEBEZIUM)


def publication_of(config: Mapping[str, str]) -> str | None:
    """Return the name of the connector's publication; None if its plug-in uses none."""
    return config.get("publication.name", "dbz_publication") if expected_plugin(config) == PLUGIN else None


def holder_kind(
    process: Sender,
    config: Mapping[str, str] | None,
    *,
    expected_user: str = "",
    worker: str = "",
    running: bool = True,
) -> HolderKind:
    """Classify the process that holds a slot as the connector, another client, or unknown.

    `config` is the live connector's configuration, whose role can differ from the definition's. If it is
    None, the role is compared with `expected_user`. A process without a visible application name is assumed
    to be the connector.

    `worker` is the host:port of the Connect worker. It is compared with the process's address only if the
    task is not `running`, because NAT and proxies can change addresses.
    """
    if not process.application:
        return HolderKind.CONNECTOR
    if config is None:
        ours = process.debezium and process.user in (None, expected_user)
        return HolderKind.CONNECTOR if ours else HolderKind.UNKNOWN

    connector_user = config.get("database.user", "")
    is_user_known = bool(connector_user) and not holds_reference(connector_user)
    if process.user is not None and is_user_known and process.user != connector_user:
        return HolderKind.OTHER
    if process.application != config.get(_APPLICATION) and not process.debezium:
        return HolderKind.UNKNOWN

    if process.user is None:
        return HolderKind.CONNECTOR if running else HolderKind.UNKNOWN
    if not is_user_known:
        return HolderKind.UNKNOWN
    return HolderKind.UNKNOWN if not running and _elsewhere(process.client, worker) else HolderKind.CONNECTOR


def _elsewhere(client: str | None, worker: str) -> bool:
    """Return whether two addresses definitely belong to different machines, without resolving host names."""
    try:
        here, there = ip_address(client or ""), ip_address(worker.rpartition(":")[0].strip("[]"))
    except ValueError:
        return False
    return here != there and not here.is_loopback and not there.is_loopback


def judge(state: SlotAndOffset) -> tuple[Finding, ...]:
    """Check whether the connector can safely start from its slot and stored offset. Pure.

    Returns at least one finding, the most severe first. Starting is safe if all of these hold:

    - The slot exists, has not been invalidated, and has the plug-in and database that the connector needs.
    - No other client is using the slot.
    - The slot's restart_lsn <= the stored offset <= the end of the WAL.

    Debezium itself reports neither an invalidated slot nor an offset beyond the end of the WAL. It stays
    RUNNING while rows go undelivered.
    """
    findings = sorted(_findings(state), key=lambda finding: -finding.severity.rank)
    return tuple(findings) or (_resumes(state),)


def never_started(state: SlotAndOffset) -> bool:
    """Return whether the replication slot does not exist and appears never to have existed.

    In that case, `outboxctl apply` may create the slot.
    """
    return state.slot is None and state.offset is None and not state.slot_existed


def differences(slot: Slot, plugin: str, database: str) -> tuple[FieldChange, ...]:
    """Return the slot properties that differ from the connector's requirements."""
    if slot.kind != "logical":
        return (FieldChange("type", slot.kind, "logical"),)

    changes = []
    if slot.plugin != plugin:
        changes.append(FieldChange("plugin", str(slot.plugin), plugin))
    if slot.database != database:
        changes.append(FieldChange("database", str(slot.database), database))
    if slot.temporary:
        changes.append(FieldChange("temporary", "true", "false"))
    return tuple(changes)


def _findings(state: SlotAndOffset) -> Iterator[Finding]:
    slot = state.slot
    if slot is None:
        yield _missing(state)
    elif foreign := differences(slot, state.plugin, state.database):
        yield _foreign(state.slot_name, foreign)
    elif slot.lost:
        yield _lost(state.slot_name, slot)
    else:
        yield from _taken(state, slot.sender)

    usable = slot if slot is not None and not slot.lost else None
    yield from _offset(state, usable)


def _missing(state: SlotAndOffset) -> Finding:
    has_offset = state.offset is not None
    if has_offset and state.mismatch_strategy not in FOLLOW_THE_SLOT:
        effect = "but an offset is stored: the connector fails on startup with 'no longer available'"
    else:
        effect = (
            "so the connector creates it at the end of the log, and rows committed before that are never sent"
        )

    return Finding(
        f"slot {state.slot_name} does not exist, {effect}",
        SET_UP if never_started(state) else RECOVERY,
        code=PositionCode.SLOT_MISSING,
        severity=Severity.CRITICAL,
    )


def _foreign(name: str, changes: tuple[FieldChange, ...]) -> Finding:
    words = ", ".join(f"its {change.field} is {change.have}, not {change.want}" for change in changes)
    return Finding(
        f"slot {name} is not the connector's: {words}",
        NextStep(
            "give the connector another slot name (slot.name, from postgres.slot), or ask the slot's owner "
            "whether it may be dropped",
            (show_slot(name),),
        ),
        explanation=("the connector can neither use this slot nor create its own",),
        code=PositionCode.SLOT_FOREIGN,
        severity=Severity.CRITICAL,
    )


def show_slot(name: str) -> Command:
    """Return the read-only command that shows a slot."""
    return psql(_SLOT.replace("$1", sql.Literal(name).as_string(None).strip()))


def _lost(name: str, slot: Slot) -> Finding:
    return Finding(
        f"slot {name} is lost ({slot.invalidation_reason or 'its WAL was removed'})",
        RECOVERY,
        reason="the connector reads nothing, although it reports RUNNING (without a task) for 30 minutes",
        code=PositionCode.SLOT_LOST,
        severity=Severity.CRITICAL,
    )


def _taken(state: SlotAndOffset, holder: Sender | None) -> Iterator[Finding]:
    """Yield a finding unless the slot is idle or is held by the connector.

    An unidentified Debezium process causes a warning, but only while the connector's task is not running. Any
    other holder is critical. The finding suggests terminating the session only for a client that is known to
    be neither the connector nor Debezium, and only if its start time is known.
    """
    name = state.slot_name
    if holder is None or state.holder is HolderKind.CONNECTOR:
        return
    unknown = state.holder is HolderKind.UNKNOWN
    if unknown and holder.debezium and state.task_runs:
        return

    show_session = psql(_SESSION.replace("$1", str(holder.pid)))
    if unknown and holder.debezium:
        yield Finding(
            f"slot {name} is held by {holder}, which may or may not be the connector",
            NextStep(
                "compare the process with the connector's database.user and its worker's address",
                (show_session,),
            ),
            code=PositionCode.SLOT_TAKEN,
            severity=Severity.WARNING,
        )
        return

    step = NextStep("terminate that session", (end_session(holder),))
    if unknown or holder.debezium or holder.started_at is None:
        step = NextStep("identify the client application and stop it", (show_session,))
    yield Finding(
        f"slot {name} is held by {holder}", step, code=PositionCode.SLOT_TAKEN, severity=Severity.CRITICAL
    )


def end_session(holder: Sender) -> Command:
    """Return the command that terminates a slot holder's session. It is safe even if the pid is reused."""
    return psql(_END_SESSION.format(holder.pid, holder.started_at))


def _offset(state: SlotAndOffset, slot: Slot | None) -> Iterator[Finding]:
    """Yield findings about the stored offset. `slot` is None if the slot is missing or lost."""
    if state.offset is None:
        if slot is not None and state.snapshot_mode in _SNAPSHOTS_WITHOUT_OFFSET:
            yield Finding(
                f"no offset is stored and snapshot.mode is {state.snapshot_mode}: "
                "the connector sends every row of the table when it starts",
                NextStep("set snapshot.mode=no_data (before Debezium 2.6: never) to start at the slot"),
                code=PositionCode.SNAPSHOT_AHEAD,
                severity=Severity.WARNING,
            )
        return

    stored = state.offset.position
    if stored is None:
        if slot is not None:
            yield Finding(
                "the stored offset holds no numeric WAL position: the task fails on startup",
                RECOVERY,
                code=PositionCode.OFFSET_UNREADABLE,
                severity=Severity.CRITICAL,
            )
        return

    if state.log_end is not None and stored > state.log_end:
        yield _ahead(stored, state.log_end)
    elif state.diverged and slot is not None:
        yield _diverged(stored)
    elif slot is not None:
        yield from _behind(stored, slot)


def _ahead(stored: int, log_end: int) -> Finding:
    return Finding(
        f"the stored offset lies {stored - log_end:,} bytes beyond the end of the log",
        RECOVERY,
        reason="the server was restored or failed over, and rows are skipped without an error until the log "
        "reaches that offset",
        code=PositionCode.HISTORY_DIVERGED,
        severity=Severity.CRITICAL,
    )


def _diverged(stored: int) -> Finding:
    return Finding(
        f"the stored offset {lsn.text(stored)} is from before the server was restored or failed over",
        RECOVERY,
        reason="the server has since written different WAL up to that offset, and the connector skips the "
        "rows in that WAL without an error",
        code=PositionCode.HISTORY_DIVERGED,
        severity=Severity.CRITICAL,
    )


def _behind(stored: int, slot: Slot) -> Iterator[Finding]:
    """Yield a finding if the WAL at the stored offset is gone.

    An offset below confirmed_flush_lsn is normal, because the offset is the position of a row, not of its
    commit. For example, transaction A writes a row at 100, and transaction B moves confirmed_flush_lsn to
    200. When A commits at 300, the connector stores 100. A slot that was advanced manually looks the same, so
    only a comparison of rows can detect that case.
    """
    if stored == UNFINISHED_OFFSET:
        cause = "a recovery has not finished, and the connector cannot start until it is complete"
        yield Finding(cause, RECOVERY, code=PositionCode.OFFSET_BEHIND_SLOT, severity=Severity.CRITICAL)
    elif slot.restart_lsn is not None and slot.restart_lsn > stored:
        yield Finding(
            f"the slot keeps WAL starting at {lsn.text(slot.restart_lsn)}, but the stored offset is older",
            RECOVERY,
            reason="the slot was recreated, and the connector fails on startup with 'no longer available'",
            code=PositionCode.OFFSET_BEHIND_SLOT,
            severity=Severity.CRITICAL,
        )


def _resumes(state: SlotAndOffset) -> Finding:
    if state.offset is None:
        cause = "no offset is stored yet: the connector starts at the slot's position"
    else:
        confirmed = state.slot.confirmed_lsn if state.slot else None
        start = max(state.offset.position or 0, confirmed or 0)
        cause = f"resumes at {lsn.text(start)}"
        if state.log_end is not None:
            cause += f", {state.log_end - start:,} bytes before the end of the log"
    return Finding(cause, code=PositionCode.RESUMES, severity=Severity.OK)
