"""Rules for a slot without an outbox: a connector of ordinary tables, or a reader that is not known."""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.definition import Capture
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline.servers.positions import show_slot
from outbox_pipeline.servers.shell_commands import NEW_SNAPSHOT
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import Rule, connector, pins, server, slot, slot_title, time_left, waiting
from outbox_pipeline.watch.rules.formatting import duration, number, size
from outbox_pipeline.watch.rules.slot_and_offset import snapshot_session
from outbox_pipeline.watch.verdict import VerdictKey


def slot_lost(facts: Facts) -> Finding | None:
    """Report that the slot is invalidated or does not exist."""
    found, name = facts.slot, facts.names.slot
    if found is not None and found.lost:
        reason, words = slot.loss_of(found)
        cause = f"slot {name} is lost ({reason}): {words}; no change after its position is delivered"
        return Finding(
            VerdictKey.SLOT_LOST, Severity.CRITICAL, cause, NEW_SNAPSHOT, evidence={"reason": reason}
        )
    if found is not None or facts.postgres is None or facts.postgres.server.in_recovery:
        return None
    cause = f"slot {name} does not exist on this server, so no change is kept for its reader"
    step = NextStep(f"make sure that this is its server. If the slot was dropped, {NEW_SNAPSHOT.advice}")
    evidence = {"slots": [one.name for one in facts.postgres.slots]}
    return Finding(VerdictKey.SLOT_MISSING, Severity.CRITICAL, cause, step, evidence=evidence)


def publication_missing(facts: Facts) -> Finding | None:
    """Report that the publication does not exist, if the slot needs one."""
    return slot.publication_missing(facts) if facts.slot and facts.slot.plugin == "pgoutput" else None


def snapshot_running(facts: Facts) -> Finding | None:
    """Report that the connector reads its tables. That is a state, not a fault."""
    session, name = snapshot_session(facts), facts.names.connector
    if session is not None:
        began = f" for {duration(session.seconds)}" if session.seconds is not None else ""
        cause = f"connector {name} has been taking a snapshot{began}, and reads the slot afterwards"
    elif facts.connect is not None and facts.connect.incremental_snapshot:
        cause = f"connector {name} is taking an incremental snapshot, and reads the slot meanwhile"
    else:
        return None
    return Finding(VerdictKey.SNAPSHOT_RUNNING, Severity.OK, f"{cause}{waiting(facts)}{time_left(facts)}")


def reader_stands(facts: Facts) -> Finding | None:
    """Report a slot that does not advance, without assuming what kind of program reads it."""
    found = (
        connector.connector_down(facts)
        or connector.sink_not_acking(facts)
        or connector.heartbeat_missing(facts)
    )
    if found is None or facts.slot is None or facts.postgres is None:
        return None
    still = duration(facts.confirmed_still)
    words, advice = {
        VerdictKey.CONNECTOR_DOWN: (
            "has no reader",
            "start its reader, or ask its owner whether it may be dropped",
        ),
        VerdictKey.SINK_NOT_ACKING: (
            f"has confirmed nothing for {still}, while tables of its database change",
            "look at its reader: it cannot pass changes on, or it ignores those tables and has no heartbeat",
        ),
        VerdictKey.HEARTBEAT_MISSING: (
            f"has confirmed nothing for {still}: its database is quiet, while others write WAL",
            "give its reader a heartbeat that writes to this database",
        ),
    }[VerdictKey(found.code)]
    cause = f"{slot_title(facts.slot, facts.postgres)} {words}{waiting(facts)}{time_left(facts)}"
    return replace(found, cause=cause, next_step=NextStep(advice, (show_slot(facts.slot.name),)))


def in_order(facts: Facts) -> Finding:
    """Return the finding for a slot without faults."""
    flow = [f"{number(facts.insert_rate)} changes/s"] if facts.insert_rate is not None else []
    flow += [f"{size(facts.unconfirmed)} of WAL unconfirmed"] if facts.unconfirmed is not None else []
    cause = "nothing is wrong with the slot; without event ids, the delivery of each change cannot be proven"
    evidence = {"unconfirmed": facts.unconfirmed, "insert_rate": facts.insert_rate}
    return Finding(VerdictKey.UNPROVEN, Severity.OK, "; ".join((cause, *flow)), evidence=evidence)


_OF_THE_SERVER: tuple[Rule, ...] = (
    server.catalog_xmin_old,
    server.unexplained_wal,
    pins.wal_kept_by_other_slot,
    server.wal_unbounded,
    server.slots_nearly_full,
    pins.time_running_out,
)
# In the order of `assess.RULES`.
RULES: dict[Capture, tuple[Rule, ...]] = {
    Capture.TABLES: (
        *(slot_lost, slot.slot_foreign, slot.rescue_window, publication_missing, connector.slot_taken),
        *(slot.offset_ahead_of_slot, slot.history_diverged, slot.offset_behind_slot, slot.offset_unreadable),
        *(server.postgres_unreachable, connector.message_too_large, connector.task_failed),
        *(connector.connector_stopped, connector.connector_paused, connector.connector_frozen),
        *(connector.decode_loop, connector.connector_flapping, connector.sink_not_acking),
        *(server.kafka_unreachable, connector.connect_unreachable, connector.connector_down),
        *(server.failover_not_ready, pins.pinned_by_transaction, connector.heartbeat_missing),
        *(*_OF_THE_SERVER, snapshot_running, connector.catching_up),
    ),
    Capture.UNKNOWN: (
        *(slot_lost, slot.rescue_window, server.postgres_unreachable, connector.connector_frozen),
        *(connector.decode_loop, connector.connector_flapping, reader_stands, server.failover_not_ready),
        *(pins.pinned_by_transaction, *_OF_THE_SERVER),
    ),
}
