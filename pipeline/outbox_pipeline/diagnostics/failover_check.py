"""Decide whether a standby can be promoted without losing changes that a connector must deliver.

Three conditions must hold (PostgreSQL docs, "Logical Replication Failover"). The standby must have a usable
copy of the slot. The connector must not have received any change that the standby lacks. Finally,
synchronized_standby_slots must prevent the connector from getting ahead of the standby.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox_connectors.connector.versions import FAILS_BEFORE_PROMOTION
from outbox_connectors.definition import Definition
from outbox_connectors.errors import Unreachable, UsageError
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.masking import Secret
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.connect.transport import NotOffered
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.postgres import catalog, read_rows
from outbox_pipeline.servers.postgres.catalog import Slot

SYNCS_SLOTS = 17  # the first major version that copies slots to a standby
RETRIABLE_ERRORS = "internal.custom.retriable.exception"  # see event_router.yaml


@dataclass(frozen=True, slots=True)
class FailoverServer:
    """One of the two servers in a failover check: the primary or the standby."""

    system_identifier: int
    major: int
    in_recovery: bool
    received: int | None
    primary_slot: str
    waits_for: list[str]  # synchronized_standby_slots
    standbys: list[str]  # the physical slots in use


@dataclass(frozen=True, slots=True)
class FailoverSlot:
    """A slot on the primary, its `copy` on the standby, and the connector that reads it."""

    name: str
    live: Slot | None
    copy: Slot | None
    offset: int | None
    stopped: bool
    retries_on_standby: bool = True


def check(definition: Definition, standby: str) -> list[Finding]:
    """Return the risks of promoting the standby. A critical finding means no-go. Changes nothing.

    Parameters omitted from the connection string `standby` are taken from the primary's. Raises UsageError if
    the servers are not a primary and its standby, and Unreachable if a server does not respond.
    """
    with ExitStack() as opened:
        primary = opened.enter_context(postgres.connect_as_admin(definition, "outboxctl", only_look=True))
        shared = {**conninfo_to_dict(definition.postgres.admin.value), "hostaddr": None}
        address = make_conninfo("", **{**shared, "target_session_attrs": "any", **conninfo_to_dict(standby)})
        there = replace(definition, postgres=replace(definition.postgres, admin=Secret(address)))
        try:
            second = opened.enter_context(postgres.connect_as_admin(there, "outboxctl", only_look=True))
        except Unreachable as error:
            raise Unreachable(error.problem, where=error.where, remedy="check --standby") from error
        client = None
        if definition.connect.url and definition.connect.has_api:
            client = opened.enter_context(ConnectClient(definition.connect))
        return _check(primary, second, client, definition)


def _check(
    primary: Connection, standby: Connection, client: ConnectClient | None, definition: Definition
) -> list[Finding]:
    found = []
    for shard in definition.shards:
        name, connector = shard.postgres.slot, shard.connect.connector
        status = client.status(connector) if client else None
        offset = None
        with suppress(NotOffered):  # fall back to the slot's positions
            offset = client.offsets(connector) if client and status else None
        stopped = status is not None and status.stopped
        live, copy = catalog.read_slot(primary, name), catalog.read_slot(standby, name)
        retries = client is None or status is None or _retries_on_standby(client, connector)
        found.append(FailoverSlot(name, live, copy, offset.resume_at if offset else None, stopped, retries))
    # Read the standby last. Positions keep advancing, so reading it earlier could make it appear to lag.
    first, second = (read_rows(one, FailoverServer, "failover_read_server")[0] for one in (primary, standby))
    if first.in_recovery:
        raise UsageError("the pipeline's server is a standby", remedy="connect to the primary")
    if not second.in_recovery or second.system_identifier != first.system_identifier:
        raise UsageError("--standby is not a standby of the pipeline's server", remedy="check its address")
    return list(dict.fromkeys(one for slot in found for one in judge(first, second, slot)))


def _retries_on_standby(client: ConnectClient, connector: str) -> bool:
    """Return whether the connector would retry after connecting to a standby that is not yet promoted."""
    debezium = client.debezium_version()
    if debezium is None or debezium < FAILS_BEFORE_PROMOTION:
        return True
    return "prerequisite state" in (client.config(connector) or {}).get(RETRIABLE_ERRORS, "")


def judge(primary: FailoverServer, standby: FailoverServer, slot: FailoverSlot) -> Iterator[Finding]:
    """Yield the risks that a promotion poses for one slot. No I/O."""
    if slot.live is None or slot.live.lost:
        step = NextStep("repair that first", (outboxctl("status"),))
        yield _no_go("slot_unusable", f"slot {slot.name} is missing or lost on the primary", step)
        return
    yield from _copy(standby, slot, slot.live)
    known = (slot.offset, slot.live.confirmed_lsn, slot.live.sender.sent_lsn if slot.live.sender else None)
    ahead = max(position or 0 for position in known) - (standby.received or 0)
    if ahead > 0:
        yield _no_go(
            "connector_ahead",
            f"slot {slot.name} was read {ahead:,} bytes beyond the WAL that the standby has: after a "
            "promotion, changes would be skipped without an error",
            NextStep("let the standby catch up"),
        )
    if not slot.stopped and not (slot.live.failover and standby.primary_slot in primary.waits_for):
        yield _not_awaited(primary, standby, slot.name)
    if not (slot.stopped or slot.retries_on_standby):
        yield Finding(
            f"the connector of slot {slot.name} fails if it reaches the standby before the promotion",
            NextStep(
                "promote the standby before its address changes, or restart the failed task afterwards. To "
                f"make the task retry, set {RETRIABLE_ERRORS} (docs/how-to/change/fail-over.md)"
            ),
            explanation=(f"Debezium {FAILS_BEFORE_PROMOTION.release} and later do not retry that error",),
            code="fails_before_promotion",
            severity=Severity.WARNING,
        )
    if absent := [name for name in standby.waits_for if name not in standby.standbys]:
        yield Finding(
            f"synchronized_standby_slots of the standby lists {', '.join(absent)}",
            NextStep("clear the setting on the standby, or attach such a standby right after the promotion"),
            reason="after the promotion, the connector receives no changes until a standby uses that slot",
            code="will_wait",
            severity=Severity.WARNING,
        )


def _copy(standby: FailoverServer, slot: FailoverSlot, live: Slot) -> Iterator[Finding]:
    copy, syncs = slot.copy, standby.major >= SYNCS_SLOTS
    skipped = (
        f" (slotsync_skip_reason: {copy.slotsync_skip_reason})" if copy and copy.slotsync_skip_reason else ""
    )
    if copy is None and syncs and not live.failover:
        problem = "is not a failover slot, so the standby keeps no copy"
        advice = (
            f"stop its reader, and send ALTER_REPLICATION_SLOT {slot.name} (FAILOVER true) on a replication "
            f"connection. If the definition sets postgres.failover, {outboxctl('apply')} does this for you"
        )
    elif copy is None:
        problem = "has no copy on the standby"
        advice = (
            "on the standby, set sync_replication_slots, hot_standby_feedback, primary_slot_name, and dbname "
            "in primary_conninfo"
            if syncs
            else f"before PostgreSQL {SYNCS_SLOTS}, copying a slot requires Patroni or pg_failover_slots"
        )
    elif copy.temporary:
        problem, advice = "is still being copied to the standby", "wait until the slot has advanced"
    elif copy.lost or not _follows(live, copy):
        problem = "also exists on the standby, but the standby's slot is lost or is not a copy"
        advice = "drop that slot on the standby; it is then copied again"
    else:
        if skipped:  # an older copy repeats changes, but misses none
            cause = (
                f"the standby's copy of slot {slot.name} is usable, but its last update was skipped{skipped}"
            )
            yield Finding(cause, code="slot_sync_skipped", severity=Severity.OK)
        return
    yield _no_go("slot_not_synchronized", f"slot {slot.name} {problem}{skipped}", NextStep(advice))


def _follows(live: Slot, copy: Slot) -> bool:
    """Return whether the standby's slot retains every change that the primary's slot has not confirmed."""
    if copy.synced:
        return True
    here, there = live.confirmed_lsn, copy.confirmed_lsn
    same = (copy.plugin, copy.database) == (live.plugin, live.database)
    return same and here is not None and there is not None and there <= here


def _not_awaited(primary: FailoverServer, standby: FailoverServer, name: str) -> Finding:
    cause = f"the reader of slot {name} can get ahead of the standby at any moment"
    advice = "stop the connector during the failover"
    if primary.major >= SYNCS_SLOTS and standby.primary_slot in primary.standbys:
        advice += f", or list {standby.primary_slot} in synchronized_standby_slots of the primary"
    return _no_go("standby_not_awaited", cause, NextStep(advice, (outboxctl("connectors stop"),)))


def _no_go(code: str, cause: str, step: NextStep) -> Finding:
    return Finding(cause, step, code=code, severity=Severity.CRITICAL)
