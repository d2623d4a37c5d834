"""Rules about server health: reachability, WAL limits, vacuum and failover readiness."""

from __future__ import annotations

from outbox_connectors.findings import Detail, NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import duration, number, size
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.servers.postgres import catalog
from outbox_pipeline.servers.postgres.catalog import OpenTransaction, Slot
from outbox_pipeline.servers.postgres.providers import WAL_LIMIT, Provider
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.watch.estimates.facts import Facts, retained_bytes
from outbox_pipeline.watch.rules import (
    NO_KAFKA,
    Effect,
    Setup,
    VerdictKind,
    severity_by_time,
    since,
    slot_title,
)
from outbox_pipeline.watch.rules.connector import connector_down, down_seconds
from outbox_pipeline.watch.rules.figures import disk_figures, wal_figures
from outbox_pipeline.watch.rules.next_steps import (
    change_setting,
    drop_on_standby,
    identifier,
    limit_wal,
    look_at,
    look_at_connector,
    table,
)
from outbox_pipeline.watch.sources.sample import ARCHIVE_QUEUE, PostgresSample, ServerSample
from outbox_pipeline.watch.thresholds import MIB
from outbox_pipeline.watch.verdict import UnreachableSource

USUAL_LIMIT_BYTES = 10 * 1024 * MIB
_GIVE_DISK_SIZE = "set watch.disk.size or pass --disk-size, and the time until the disk is full is watched"
ACKNOWLEDGED_SECONDS = 5.0  # what Kafka accepted before an outage may be confirmed this much later


@VerdictKind(
    "postgres_unreachable",
    "table",
    "PostgreSQL cannot be reached",
    Severity.WARNING,
    precedence=420,
    setups=Setup.ANY_SLOT | Setup.RELAY,
    effect=Effect.UNVERIFIED,
)
def postgres_unreachable(facts: Facts) -> Problem | None:
    """Report that PostgreSQL did not respond. This starts as a warning, and becomes critical if it lasts.

    It stays a warning if the server rejects this client, or if records still arrive in Kafka.
    """
    unreachable = facts.sample.postgres
    if not isinstance(unreachable, UnreachableSource):
        return None

    seconds = facts.unreachable_seconds("postgres")
    is_down = seconds >= facts.thresholds.stuck and not unreachable.refused and not facts.records_arrive
    subject = "outbox" if facts.names.destination.only_relay else "slot"
    return Problem(
        f"{unreachable.reason}{since(seconds)}",
        NextStep(unreachable.remedy or "check that PostgreSQL is running"),
        severity=Severity.CRITICAL if is_down else Severity.WARNING,
        explanation=(f"As a result, the state of the {subject} is unknown",),
    )


@VerdictKind(
    "kafka_unreachable",
    "topic",
    "Kafka cannot be reached",
    Severity.WARNING,
    precedence=600,  # before Connect, which keeps its state in Kafka and cannot respond without it
    setups=Setup.CONNECTOR,
    effect=Effect.UNVERIFIED,
    explains=NO_KAFKA,
)
def kafka_unreachable(facts: Facts) -> Problem | None:
    """Report that this process cannot reach Kafka, and whether events are still being delivered.

    A single failed sample is not always enough; see `Facts.unreachable`. The duration alone never makes this
    critical. If the connector holds the slot and data is waiting, `kafka_not_acking` reports the stall.
    """
    unreachable = facts.unreachable("kafka")
    if unreachable is None:
        return None

    seconds = facts.unreachable_seconds("kafka")
    if unreachable.refused:  # Kafka has answered, but rejects this client
        effect = "could not verify that events are delivered and consumed, because Kafka rejected the request"
    elif still_delivers(facts):
        effect = "this command cannot reach Kafka, but the connector is still delivering events"
    elif isinstance(facts.sample.connect, UnreachableSource):
        effect = "Kafka is unreachable, so Kafka Connect cannot deliver events or respond to requests"
    else:
        effect = (
            "either the brokers are down and nothing is delivered, or only this machine cannot reach them"
        )

    return Problem(
        effect,
        NextStep(unreachable.remedy or "start the brokers; the connector resumes automatically"),
        reason=unreachable.reason + since(seconds),
        evidence={"seconds": seconds},
        stalled=down_seconds(facts) if connector_down(facts) else 0.0,  # as severe as what it explains
        details=wal_figures(facts),
    )


def still_delivers(facts: Facts) -> bool:
    """Return whether the connector is still delivering, although this process cannot reach Kafka.

    This is assumed if the slot has advanced recently. The advance must have happened more than
    ACKNOWLEDGED_SECONDS after the outage started.
    """
    if facts.slot is None or facts.confirmed_still >= facts.thresholds.stuck:
        return False
    return facts.confirmed_still + ACKNOWLEDGED_SECONDS < facts.unreachable_seconds("kafka")


@VerdictKind(
    "wal_unbounded",
    "slot",
    "Nothing limits the WAL that the slot keeps",
    Severity.WARNING,
    precedence=900,
    setups=Setup.ANY_SLOT,
)
def wal_unbounded(facts: Facts) -> Problem | None:
    """Report that max_slot_wal_keep_size is not set, even if the slot currently retains little WAL.

    Where the user cannot set it, this is reported only while the free disk space is unknown.
    """
    postgres, slot = facts.postgres, facts.slot
    if postgres is None or slot is None or facts.is_copy or slot.lost:
        return None
    if postgres.server.settings.slot_cap_bytes is not None:
        return None

    provider, free_bytes = postgres.server.provider, facts.sample.disk.free_bytes
    if _can_limit_wal(provider, free_bytes):
        step = _limit_wal(facts, postgres)
    elif provider.has_disk and free_bytes is None:
        step = NextStep(f"{provider.name} does not let you set a limit, so {_GIVE_DISK_SIZE}")
    else:
        return None  # `time_running_out` watches the disk

    return Problem(
        "nothing limits the WAL that slots keep, so a stalled slot could fill the disk and stop PostgreSQL",
        step,
        explanation=(_kept_most(facts),),
        evidence={
            "retained": facts.retained,
            "wal_status": slot.wal_status,
            "kept_most_by": facts.other.name if facts.other else slot.name,
        },
        details=wal_figures(facts),
        is_precaution=True,
    )


def _can_limit_wal(provider: Provider, free_bytes: int | None) -> bool:
    fits_on_disk = free_bytes is None or provider.lowest_wal_limit_bytes <= free_bytes // 2
    return WAL_LIMIT not in provider.fixed and fits_on_disk


def _limit_wal(facts: Facts, postgres: PostgresSample) -> NextStep:
    """Suggest a WAL limit that fits on the disk and does not immediately invalidate any slot.

    If there is no such limit, the step contains advice but no command.
    """
    advice = (
        "set a limit that is larger than the WAL written during your longest outage, but at most half the "
        "free disk space"
    )
    most_retained = max((retained_bytes(postgres, slot) or 0 for slot in postgres.slots), default=0)
    lowest = postgres.server.provider.lowest_wal_limit_bytes
    if lowest and facts.sample.disk.free_bytes is None:
        advice += f". It must be {size(lowest)} or more; if that is too much, {_GIVE_DISK_SIZE}"

    limit = max(USUAL_LIMIT_BYTES, 2 * most_retained, lowest)
    if facts.sample.disk.free_bytes is not None:
        limit = min(limit, facts.sample.disk.free_bytes // 2)

    if limit < most_retained + postgres.server.settings.segment_bytes:
        return NextStep(f"first let the slots advance or enlarge the disk. Then {advice}")

    value = "10GB" if limit == USUAL_LIMIT_BYTES else f"{limit // MIB}MB"
    if _stays_far_below(facts, postgres, most_retained, limit):
        return change_setting(postgres.server, WAL_LIMIT, value, advice)
    return limit_wal(postgres.server, value, advice)


def _stays_far_below(facts: Facts, postgres: PostgresSample, most_retained: int, limit: int) -> bool:
    """Return whether all slots are expected to stay well below `limit` for the next hour.

    The hour gives the operator time to run the suggested command.
    """
    rate = facts.wal_rates.rate
    if rate is None:
        return False

    # A short history can miss a burst of WAL, and an inactive slot would retain all of it.
    is_any_unread = any(not slot.active and retained_bytes(postgres, slot) for slot in postgres.slots)
    share = 0.01 if is_any_unread else 0.5
    return most_retained + rate * 3600 <= limit * share


def _kept_most(facts: Facts) -> str:
    """Return a sentence about a stalled slot that retains more WAL than ours, or "" if there is none."""
    kept_bytes = retained_bytes(facts.postgres, facts.other)
    if facts.other is None or kept_bytes is None:
        return ""
    return f"Currently, {slot_title(facts.other)} keeps {size(kept_bytes)} of WAL"


@VerdictKind(
    "unexplained_wal",
    "slot",
    "The server keeps WAL that no slot needs",
    Severity.WARNING,
    precedence=860,
    setups=Setup.ANY_SLOT | Setup.RELAY,
)
def unexplained_wal(facts: Facts) -> Problem | None:
    """Report a stalled archiver, or a pg_wal that is larger than the slots and settings can explain.

    One cause of a large pg_wal is an idle server that writes nothing but non-transactional logical messages.
    Such a server keeps its WAL even though no slot needs it (measured on PostgreSQL 14, 15 and 18).
    """
    postgres = facts.postgres
    if postgres is None or postgres.server.in_recovery:
        return None

    server = postgres.server
    explained = explained_bytes(postgres)
    excess = None if server.wal_dir_bytes is None or explained is None else server.wal_dir_bytes - explained
    is_large = excess is not None and excess >= facts.thresholds.unexplained_bytes
    stalled_seconds = _archiver_stalled_seconds(server)
    severity = Severity.WARNING

    if stalled_seconds >= facts.thresholds.archive_stalled or (is_large and server.archive_failing):
        problem = "fails" if server.archive_failing else "hangs, cannot be run or is not set"
        cause = f"archive_command {problem}, so no WAL has been archived for {duration(stalled_seconds)}"
        explanation = "The server keeps all WAL until it is archived, regardless of max_slot_wal_keep_size"
        step = NextStep(
            "fix archive_command; the server log shows why it fails",
            (psql("SELECT * FROM pg_stat_archiver"),),
        )
        severity = severity_by_time(facts.disk_forecast, severity, facts.thresholds)
    elif excess is not None and is_large:
        cause = f"pg_wal holds {size(excess)} more than the slots, wal_keep_size and max_wal_size account for"
        explanation = (
            "The cause may be a base backup, slow archiving, or an idle server that will not free its WAL "
            "until a transaction runs"
        )
        step = NextStep(
            "let the server free the WAL that it no longer needs",
            (psql("SELECT pg_current_xact_id()", "CHECKPOINT"),),
        )
    else:
        return None

    if not server.provider.has_superuser:
        step = NextStep(
            f"ask the support of {server.provider.name}, which runs the archiver and the checkpoints"
        )

    evidence = {
        "wal_dir_bytes": server.wal_dir_bytes,
        "excess": excess,
        "archive_failing": server.archive_failing,
    }
    return Problem(
        cause, step, evidence, severity, explanation=(explanation,), details=disk_figures(facts, postgres)
    )


def _archiver_stalled_seconds(server: ServerSample) -> float:
    """Return how long the archiver has been stalled, or 0 if no files are known to be waiting.

    The result is based on the WAL files that are waiting to be archived, because pg_stat_archiver records no
    failure if archive_command hangs or is not found. If the role cannot list those files and archiving is
    failing, the result is the time since the last success.
    """
    is_failing_unlisted = (
        server.wal_dir_bytes is None or ARCHIVE_QUEUE in server.unknown
    ) and server.archive_failing
    if server.unarchived_since is None and not is_failing_unlisted:
        return 0.0
    times = (server.unarchived_since, server.archived_at, server.started_at)
    return server.clock - max(at for at in times if at is not None)


def explained_bytes(postgres: PostgresSample) -> int | None:
    """Return the largest expected size of pg_wal in bytes: retained WAL plus segments kept for recycling."""
    server = postgres.server
    if server.wal_position is None or server.redo_position is None:
        return None

    starts = [slot.restart_lsn for slot in postgres.slots if slot.restart_lsn is not None and not slot.lost]
    retained = max((server.wal_position - start for start in starts), default=0)
    since_redo = server.wal_position - server.redo_position
    settings = server.settings
    kept = max(retained, settings.wal_keep_bytes, since_redo)
    return kept + settings.max_wal_bytes + 2 * settings.segment_bytes


@VerdictKind(
    "outbox_not_vacuumable",
    "table",
    "Vacuum cannot clean the outbox",
    Severity.WARNING,
    precedence=820,
    setups=Setup.OUTBOX | Setup.RELAY,
)
def outbox_not_vacuumable(facts: Facts) -> Problem | None:
    """Report that the outbox has many dead rows because a transaction or slot is blocking vacuum."""
    postgres, limits = facts.postgres, facts.thresholds
    if postgres is None or postgres.outbox is None or postgres.server.in_recovery:
        return None
    outbox = postgres.outbox
    if outbox.dead < max(limits.dead_rows, limits.dead_ratio * outbox.live):
        return None

    holder = _vacuum_holder(facts, postgres)
    if holder is None:
        return None

    rows = f"{outbox.dead:,} dead and {outbox.live:,} live"
    if outbox.bytes:  # it is 0 until the first vacuum
        rows += f" ({size(outbox.bytes)} in total)"
    details = [Detail("rows", rows)]
    if outbox.autovacuum_seconds is not None and outbox.autovacuum_seconds < limits.vacuum_recent:
        ago = duration(outbox.autovacuum_seconds)
        details.append(Detail("autovacuum", f"ran {ago} ago, but could not remove the dead rows"))

    return Problem(
        f"vacuum cannot remove the dead rows of {table(facts.names.table)}",
        holder.next_step,
        evidence={"dead": outbox.dead, "live": outbox.live, "bytes": outbox.bytes, **holder.evidence},
        details=tuple(details),
        explanation=(f"Cleanup is blocked by {holder.summary}",),
    )


def _vacuum_holder(facts: Facts, postgres: PostgresSample) -> Problem | None:
    """Find the oldest transaction or slot that prevents vacuum from removing the outbox's dead rows.

    Returns (description, next step, evidence), or None if nothing prevents it.

    The candidates are open or prepared transactions in the same database, and physical slots with an xmin
    (from hot_standby_feedback). Sessions in other databases do not block this vacuum (measured). A logical
    slot's catalog_xmin does not block it either.
    """
    holders: list[tuple[int, OpenTransaction | Slot]] = []  # each with its age, counted in transactions
    for holder in postgres.transactions:
        age = max(holder.xid_age or 0, holder.xmin_age or 0)
        open_long_enough = holder.seconds is None or holder.seconds >= facts.thresholds.vacuum_holder
        if holder.database == facts.names.database and open_long_enough:
            holders.append((age, holder))

    slot = postgres.oldest_feedback_slot
    if slot is not None and (not slot.active or _has_old_xmin(facts, slot)):
        holders.append((slot.xmin_age or 0, slot))

    if not holders:
        return None

    age, oldest = max(holders, key=lambda pair: pair[0])
    if isinstance(oldest, Slot):
        title = f"a query on the standby that uses slot {oldest.name} (hot_standby_feedback)"
        step = NextStep(
            "cancel the long-running query on that standby, or drop the slot if the standby is gone"
        )
        return Problem(title, step, {"slot": oldest.name, "xmin_age": age})

    title = oldest.title
    if oldest.seconds is not None:
        title = f"a transaction that has been open for {duration(oldest.seconds)}: {title}"
    evidence: dict[str, object] = {"gid": oldest.gid} if oldest.gid else {"pid": oldest.pid, "xmin_age": age}
    return Problem(title, look_at(oldest), evidence)


def _has_old_xmin(facts: Facts, slot: Slot) -> bool:
    """Return whether the samples show that a slot's xmin is at least `thresholds.vacuum_holder` old.

    A healthy standby's xmin also lags, but only by the few seconds between its feedback messages.
    """
    long_ago = facts.sample.at - facts.thresholds.vacuum_holder
    earlier = [point.next_xid for point in facts.past if point.at <= long_ago and point.next_xid is not None]
    if not earlier or facts.present.next_xid is None:
        return False

    begun_since = (facts.present.next_xid - earlier[-1]) % 2**32  # transaction ids wrap around
    return (slot.xmin_age or 0) > begun_since


@VerdictKind(
    "catalog_xmin_old",
    "slot",
    "A slot holds back vacuum of the catalog",
    Severity.WARNING,
    precedence=840,
    setups=Setup.ANY_SLOT,
)
def catalog_xmin_old(facts: Facts) -> Problem | None:
    """Report that the slot's catalog_xmin is very old.

    If an open transaction is also very old, the next step is to inspect that transaction. Otherwise, it is to
    check the connector.
    """
    slot, limits = facts.slot, facts.thresholds
    if slot is None or slot.lost or slot.catalog_xmin_age is None:
        return None
    age = slot.catalog_xmin_age
    if age < limits.catalog_xmin_warn:
        return None

    transactions = facts.postgres.transactions if facts.postgres else ()
    old_transactions = [
        transaction for transaction in transactions if (transaction.xid_age or 0) >= limits.catalog_xmin_warn
    ]
    if old_transactions:
        step = look_at(old_transactions[0])
    else:
        step = look_at_connector(
            "check the connector, because catalog_xmin is released only when the slot is consumed or dropped"
        )

    return Problem(
        f"the catalog_xmin of slot {slot.name} is {number(age / 1000000.0)} million transactions old",
        step,
        evidence={"catalog_xmin_age": age},
        severity=Severity.CRITICAL if age >= limits.catalog_xmin_critical else Severity.WARNING,
        explanation=(
            "As a result, the system catalogs bloat, query plans get worse, and PostgreSQL eventually stops "
            "to avoid wraparound",
        ),
    )


@VerdictKind(
    "slots_nearly_full",
    "slot",
    "The server is running out of slots",
    Severity.WARNING,
    precedence=920,
    setups=Setup.ANY_SLOT | Setup.RELAY,
)
def slots_nearly_full(facts: Facts) -> Problem | None:
    """Report that nearly all replication slots are in use, unless only one slot exists."""
    postgres = facts.postgres
    if postgres is None:
        return None
    used, limit = catalog.count_used_slots(postgres.slots), postgres.server.settings.max_replication_slots
    if used < 2 or not catalog.nearly_full(used, limit):
        return None

    idle = [slot.name for slot in postgres.slots if not slot.active and slot.name != facts.names.slot]
    example = f"Unused slots: {', '.join(sorted(idle)[:5])}" if idle else ""
    return Problem(
        f"{used} of {limit} replication slots are in use (max_replication_slots)",
        NextStep(
            "drop an unused slot, but only after its owner confirms that it is no longer needed",
            (outboxctl("slots"),),
        ),
        evidence={"used": used, "max_replication_slots": limit},
        explanation=(example,),
        is_precaution=True,
    )


@VerdictKind(
    "failover_not_ready",
    "slot",
    "The slot is not ready for a failover",
    Severity.WARNING,
    precedence=570,
    setups=Setup.ANY_SLOT,
)
def failover_not_ready(facts: Facts) -> Problem | None:
    """Report a slot that would not survive a failover, or that is blocked by a disconnected standby.

    Failover slots require PostgreSQL 17 or later. On a standby, the rule checks the standby's copy of the
    slot, unless the connector reads from that standby.
    """
    postgres, slot = facts.postgres, facts.slot
    if postgres is None:
        return None
    if postgres.server.in_recovery:
        return _standby_not_ready(facts, slot) if facts.read_elsewhere else None
    if postgres.server.major < 17 or slot is None or slot.lost:
        return None

    absent = catalog.absent_standbys(postgres.server.settings.synchronized_standby_slots, postgres.slots)
    if slot.failover and absent:
        listed, them = f"slot {absent[0]} is", "it"
        if len(absent) > 1:
            listed, them = f"slots {', '.join(absent)} are", "them"
        return Problem(
            f"{listed} listed in synchronized_standby_slots, but no standby is connected to {them}",
            NextStep(
                "start the standby, or remove its slot from synchronized_standby_slots and reload the "
                "server configuration"
            ),
            evidence={"waits_for": absent},
            stalled=facts.confirmed_still,  # makes the finding critical if this lasts, or time is short
            details=wal_figures(facts),
            explanation=(
                f"Failover slots, including {slot.name}, cannot send changes until a standby connects",
            ),
        )

    if facts.names.failover and not slot.failover:
        return Problem(
            f"slot {slot.name} was created without failover, so no standby keeps a copy",
            NextStep("see how to enable failover for the slot", (outboxctl("plan"),)),
            evidence={"failover": slot.failover},
            is_precaution=True,
            explanation=("The slot will be lost in a failover",),
        )
    return None


def _standby_not_ready(facts: Facts, slot: Slot | None) -> Problem | None:
    """Report why a standby's copy of the slot would not survive a promotion, or return None if it would.

    `slot` is the standby's slot with the same name as ours, or None if there is no such slot.
    """
    if slot is not None and slot.synced and not slot.lost and not slot.temporary:
        return None
    if slot is not None and slot.temporary and not slot.lost:
        cause = f"this standby's copy of slot {slot.name} is not complete yet, and a promotion would drop it"
        return Problem(cause, NextStep("wait until the slot has advanced"))

    if slot is None:
        problem = f"this standby has no copy of slot {facts.names.slot}"
    elif slot.lost:
        problem = (
            f"this standby's copy of slot {slot.name} is lost ({slot.invalidation_reason or 'wal_removed'})"
        )
    else:
        problem = f"slot {slot.name} is not synced, because this standby already had a slot with that name"

    step = NextStep(
        "on the standby, enable sync_replication_slots and hot_standby_feedback, set primary_slot_name, and "
        "add dbname to primary_conninfo"
    )
    if slot is not None:
        step = NextStep(
            "drop the slot on the standby, so that it can be synchronized again", (drop_on_standby(slot),)
        )
    return Problem(
        problem,
        step,
        evidence={"slot": identifier(facts.names.slot), "synced": slot.synced if slot else None},
        explanation=("If the standby is promoted now, the connector cannot resume from it",),
    )
