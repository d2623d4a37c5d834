"""The verdict of a pipeline health check: the main problem, its severity, its cause and what to do."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from outbox_connectors.findings import Finding, NextStep, Severity


def rank(severity: Severity) -> int:
    """Return the rank of a severity: the higher, the more urgent."""
    return list(Severity).index(severity)


class VerdictKey(StrEnum):
    """Every possible verdict. The values never change, because alerts, dashboards and scripts use them."""

    # the slot itself
    SLOT_LOST = "slot_lost"
    SLOT_MISSING = "slot_missing"
    SLOT_FOREIGN = "slot_foreign"
    RESCUE_WINDOW = "rescue_window"
    # table and publication
    PUBLICATION_MISSING = "publication_missing"
    TABLE_MISSING = "table_missing"
    TABLE_NOT_PUBLISHED = "table_not_published"
    # slot and stored offset
    OFFSET_AHEAD_OF_SLOT = "offset_ahead_of_slot"
    OFFSET_BEHIND_SLOT = "offset_behind_slot"
    HISTORY_DIVERGED = "history_diverged"
    OFFSET_UNREADABLE = "offset_unreadable"
    # rows that were skipped earlier
    EVENTS_MISSING = "events_missing"
    # the consumer of the slot
    SLOT_TAKEN = "slot_taken"
    MESSAGE_TOO_LARGE = "message_too_large"
    TASK_FAILED = "task_failed"
    CONNECTOR_STOPPED = "connector_stopped"
    CONNECTOR_PAUSED = "connector_paused"
    CONNECTOR_FROZEN = "connector_frozen"
    DECODE_LOOP = "decode_loop"
    CONNECTOR_FLAPPING = "connector_flapping"
    CONNECT_UNREACHABLE = "connect_unreachable"
    CONNECTOR_DOWN = "connector_down"
    SINK_NOT_ACKING = "sink_not_acking"
    PINNED_BY_TRANSACTION = "pinned_by_transaction"
    HEARTBEAT_MISSING = "heartbeat_missing"
    TIME_RUNNING_OUT = "time_running_out"
    # what arrives
    PROOF_STALE = "proof_stale"
    CONFIGURATION_DRIFT = "configuration_drift"
    # the relay, and who publishes
    TWO_PUBLISHERS = "two_publishers"
    SWITCH_UNFINISHED = "switch_unfinished"
    RELAY_NOT_RUNNING = "relay_not_running"
    RELAY_STRIPE_UNOWNED = "relay_stripe_unowned"
    RELAY_BEHIND = "relay_behind"
    RELAY_DEAD_LETTERS = "relay_dead_letters"
    # RabbitMQ as the relay's destination
    RABBITMQ_UNREACHABLE = "rabbitmq_unreachable"
    RABBITMQ_BLOCKED = "rabbitmq_blocked"
    EXCHANGE_UNWRITABLE = "exchange_unwritable"
    EVENTS_UNROUTABLE = "events_unroutable"
    # the shards of the capture
    SHARDS_DIFFER = "shards_differ"
    RESHARD_UNFINISHED = "reshard_unfinished"
    # the servers
    POSTGRES_UNREACHABLE = "postgres_unreachable"
    KAFKA_UNREACHABLE = "kafka_unreachable"
    FAILOVER_NOT_READY = "failover_not_ready"
    OUTBOX_NOT_VACUUMABLE = "outbox_not_vacuumable"
    CATALOG_XMIN_OLD = "catalog_xmin_old"
    UNEXPLAINED_WAL = "unexplained_wal"
    WAL_UNBOUNDED = "wal_unbounded"
    WAL_KEPT_BY_OTHER_SLOT = "wal_kept_by_other_slot"
    SLOTS_NEARLY_FULL = "slots_nearly_full"
    # consumer groups
    RECORDS_EXPIRED = "records_expired"
    GROUP_STOPPED = "group_stopped"
    GROUP_LAGGING = "group_lagging"
    # webhook endpoints
    WEBHOOK_FAILING = "webhook_failing"
    WEBHOOK_LAGGING = "webhook_lagging"
    # nothing to do
    SNAPSHOT_RUNNING = "snapshot_running"
    CATCHING_UP = "catching_up"
    UNPROVEN = "unproven"
    HEALTHY = "healthy"
    IDLE = "idle"


class End(StrEnum):
    """The two possible outcomes of accumulating WAL: the slot is invalidated, or the disk fills up."""

    INVALIDATION = "invalidation"
    DISK = "disk"


@dataclass(frozen=True, slots=True)
class SecondsLeft:
    """A forecast of the time until the slot is invalidated or the disk is full.

    `earliest` is the worst case and `expected` the likely case, based on `history_seconds` of history. Either
    is None if no end is in sight, for example because no WAL is being written.
    """

    end: End
    earliest: float | None
    expected: float | None
    history_seconds: float


@dataclass(frozen=True, slots=True)
class Unseen:
    """A source that could not be sampled, and why."""

    source: str
    reason: str
    remedy: str = ""
    refused: bool = False  # True: it rejected us, or it is another service; False: it did not answer


@dataclass(frozen=True, slots=True)
class Verdict:
    """The overall diagnosis of a pipeline, based on its most important finding.

    `findings` holds the remaining findings. `unseen` lists the servers that could not be sampled.
    """

    key: VerdictKey
    severity: Severity
    cause: str
    next_step: NextStep
    evidence: Mapping[str, object]
    findings: tuple[Finding, ...]  # outranked by the verdict, most important first
    unseen: tuple[Unseen, ...]
    notes: tuple[str, ...]  # breaks in the history (restart, failover, recreated slot), missing rights
    seconds_left: SecondsLeft | None
    catch_up_seconds: float | None
    shards: tuple[Verdict, ...] = ()  # of each shard, if there are several
