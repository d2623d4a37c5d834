"""The headline and the stage of each verdict, and the remarks that are shown below a verdict."""

from __future__ import annotations

from dataclasses import dataclass

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.watch.verdict import Unseen, Verdict, VerdictKey

_BY_STAGE: dict[str, dict[str, str]] = {
    "table": {
        VerdictKey.TABLE_MISSING: "The outbox table does not exist",
        VerdictKey.TABLE_NOT_PUBLISHED: "The publication leaves out events",
        VerdictKey.PUBLICATION_MISSING: "The publication does not exist",
        VerdictKey.EVENTS_MISSING: "Events are missing from Kafka",
        VerdictKey.PROOF_STALE: "Delivery has not been proven for a while",
        VerdictKey.OUTBOX_NOT_VACUUMABLE: "Vacuum cannot clean the outbox",
        VerdictKey.POSTGRES_UNREACHABLE: "PostgreSQL cannot be reached",
    },
    "slot": {
        VerdictKey.SHARDS_DIFFER: "The live shards differ from the definition",
        VerdictKey.RESHARD_UNFINISHED: "A change of the number of shards is unfinished",
        VerdictKey.SLOT_LOST: "The replication slot is lost",
        VerdictKey.SLOT_MISSING: "The replication slot does not exist",
        VerdictKey.SLOT_FOREIGN: "The slot does not belong to this pipeline",
        VerdictKey.RESCUE_WINDOW: "The next checkpoint will invalidate the slot",
        VerdictKey.SLOT_TAKEN: "Another process holds the slot",
        VerdictKey.DECODE_LOOP: "The same WAL is decoded again and again",
        VerdictKey.PINNED_BY_TRANSACTION: "An open transaction holds back the slot",
        VerdictKey.HEARTBEAT_MISSING: "No heartbeat advances the slot",
        VerdictKey.WAL_UNBOUNDED: "Nothing limits the WAL that the slot keeps",
        VerdictKey.UNEXPLAINED_WAL: "The server keeps WAL that no slot needs",
        VerdictKey.TIME_RUNNING_OUT: "The WAL is approaching its limit",
        VerdictKey.WAL_KEPT_BY_OTHER_SLOT: "Another slot makes WAL pile up",
        VerdictKey.CATALOG_XMIN_OLD: "A slot holds back vacuum of the catalog",
        VerdictKey.SLOTS_NEARLY_FULL: "The server is running out of slots",
        VerdictKey.FAILOVER_NOT_READY: "The slot is not ready for a failover",
        VerdictKey.CATCHING_UP: "The connector is catching up",
    },
    "relay": {
        VerdictKey.TWO_PUBLISHERS: "Connector and relay both publish",
        VerdictKey.SWITCH_UNFINISHED: "A switch of the publisher is unfinished",
        VerdictKey.RELAY_NOT_RUNNING: "The relay is not running",
        VerdictKey.RELAY_STRIPE_UNOWNED: "A stripe of the relay has no worker",
        VerdictKey.RELAY_BEHIND: "The relay is falling behind",
        VerdictKey.RELAY_DEAD_LETTERS: "The relay could not publish some events",
    },
    "exchange": {
        VerdictKey.RABBITMQ_UNREACHABLE: "RabbitMQ cannot be reached",
        VerdictKey.RABBITMQ_BLOCKED: "A RabbitMQ alarm blocks the relay",
        VerdictKey.EXCHANGE_UNWRITABLE: "The relay cannot publish to the exchange",
        VerdictKey.EVENTS_UNROUTABLE: "Some events have reached no queue",
    },
    "connector": {
        VerdictKey.CONFIGURATION_DRIFT: "The connector differs from the definition",
        VerdictKey.MESSAGE_TOO_LARGE: "A message is too large for Kafka",
        VerdictKey.TASK_FAILED: "The connector has failed",
        VerdictKey.SNAPSHOT_RUNNING: "The connector is taking a snapshot",
        VerdictKey.CONNECTOR_PAUSED: "The connector is paused",
        VerdictKey.CONNECTOR_STOPPED: "The connector is stopped",
        VerdictKey.CONNECTOR_DOWN: "Nothing is reading the slot",
        VerdictKey.CONNECTOR_FLAPPING: "The connector keeps reconnecting",
        VerdictKey.CONNECTOR_FROZEN: "The connector has stopped responding",
        VerdictKey.CONNECT_UNREACHABLE: "Kafka Connect cannot be reached",
        VerdictKey.OFFSET_AHEAD_OF_SLOT: "The stored offset is ahead of the slot",
        VerdictKey.OFFSET_BEHIND_SLOT: "The stored offset is behind the slot",
        VerdictKey.HISTORY_DIVERGED: "The stored offset does not fit this server's WAL",
        VerdictKey.OFFSET_UNREADABLE: "The stored offset cannot be read",
    },
    "topic": {
        VerdictKey.SINK_NOT_ACKING: "Kafka is not acknowledging events",
        VerdictKey.KAFKA_UNREACHABLE: "Kafka cannot be reached",
    },
    "group": {
        VerdictKey.RECORDS_EXPIRED: "Records expired before a consumer group read them",
        VerdictKey.GROUP_LAGGING: "A consumer group is falling behind",
        VerdictKey.GROUP_STOPPED: "A consumer group is not consuming",
    },
    "webhooks": {
        VerdictKey.WEBHOOK_FAILING: "A webhook endpoint is failing",
        VerdictKey.WEBHOOK_LAGGING: "A webhook endpoint is falling behind",
    },
    "": {
        VerdictKey.HEALTHY: "The pipeline is healthy",
        VerdictKey.IDLE: "The pipeline is idle",
        VerdictKey.UNPROVEN: "Delivery is not proven",
    },
}

HEADLINES = {key: sentence for sentences in _BY_STAGE.values() for key, sentence in sentences.items()}
STAGE_KINDS = {key: kind for kind, sentences in _BY_STAGE.items() for key in sentences if kind}

_UNREAD = frozenset({VerdictKey.CONNECTOR_DOWN, VerdictKey.HEARTBEAT_MISSING})
_NO_TASK = _UNREAD | {VerdictKey.TASK_FAILED, VerdictKey.SINK_NOT_ACKING}
_RELAY_WAITS = frozenset({VerdictKey.RELAY_NOT_RUNNING, VerdictKey.RELAY_BEHIND})
_NO_KAFKA = _UNREAD | _RELAY_WAITS | {VerdictKey.KAFKA_UNREACHABLE, VerdictKey.CONNECT_UNREACHABLE}
# For a verdict, the findings that come with it and go when it is repaired.
_SAME_CAUSE: dict[str, frozenset[VerdictKey]] = {
    VerdictKey.SLOT_LOST: _NO_TASK,
    VerdictKey.SLOT_MISSING: _NO_TASK,
    VerdictKey.SLOT_FOREIGN: _NO_TASK,
    VerdictKey.SLOT_TAKEN: _NO_TASK,
    VerdictKey.OFFSET_BEHIND_SLOT: _NO_TASK,
    VerdictKey.OFFSET_UNREADABLE: _NO_TASK,
    VerdictKey.PUBLICATION_MISSING: _NO_TASK | {VerdictKey.CONNECTOR_FLAPPING},
    VerdictKey.MESSAGE_TOO_LARGE: _NO_TASK,
    VerdictKey.TASK_FAILED: _UNREAD,
    VerdictKey.CONNECTOR_STOPPED: _UNREAD,
    VerdictKey.CONNECTOR_PAUSED: _UNREAD | {VerdictKey.SINK_NOT_ACKING},
    VerdictKey.CONNECTOR_FROZEN: _UNREAD | {VerdictKey.CONNECT_UNREACHABLE},
    VerdictKey.DECODE_LOOP: _UNREAD | {VerdictKey.CONNECTOR_FLAPPING},
    VerdictKey.CONNECTOR_FLAPPING: _UNREAD,
    VerdictKey.CONNECT_UNREACHABLE: _UNREAD,
    VerdictKey.SINK_NOT_ACKING: _NO_KAFKA,
    VerdictKey.KAFKA_UNREACHABLE: _NO_KAFKA,
    VerdictKey.RABBITMQ_UNREACHABLE: _RELAY_WAITS,
    VerdictKey.RABBITMQ_BLOCKED: _RELAY_WAITS,
    VerdictKey.EXCHANGE_UNWRITABLE: _RELAY_WAITS,
}


@dataclass(frozen=True, slots=True)
class Remarks:
    """What a person is shown beside a verdict. JSON and metrics list every finding."""

    same_cause: str  # the headlines of the findings that the verdict explains; empty if there are none
    findings: tuple[Finding, ...]  # the other faults
    unseen: tuple[Unseen, ...]  # the servers that did not answer, unless a finding says so


def remarks(verdict: Verdict) -> Remarks:
    """Fold the findings that have the same cause as the verdict into one line."""
    # A server that refuses our login is running, so it neither explains an outage nor is explained by one.
    refused = {f"{one.source}_unreachable" for one in verdict.unseen if one.refused}
    explained = frozenset() if verdict.key in refused else _SAME_CAUSE.get(verdict.key, frozenset()) - refused
    faults = [found for found in verdict.findings if found.severity is not Severity.OK]
    codes = [found.code for found in faults]
    return Remarks(
        ". ".join(HEADLINES[code] for code in codes if code in explained),
        tuple(found for found in faults if found.code not in explained),
        tuple(one for one in verdict.unseen if f"{one.source}_unreachable" not in (verdict.key, *codes)),
    )
