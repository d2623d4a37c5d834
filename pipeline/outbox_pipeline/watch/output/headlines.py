"""Map each verdict to a one-sentence headline and to the pipeline stage it concerns."""

from __future__ import annotations

from outbox_pipeline.watch.verdict import VerdictKey

_BY_STAGE: dict[str, dict[str, str]] = {
    "table": {
        VerdictKey.TABLE_MISSING: "The outbox table does not exist",
        VerdictKey.TABLE_NOT_PUBLISHED: "The publication leaves out events",
        VerdictKey.PUBLICATION_MISSING: "The publication does not exist",
        VerdictKey.EVENTS_MISSING: "Earlier events may be missing from Kafka",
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
        VerdictKey.RELAY_SHARD_UNOWNED: "A shard of the relay has no worker",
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
        VerdictKey.EVENTS_NOT_ARRIVING: "Events are not arriving in Kafka",
        VerdictKey.MESSAGE_TOO_LARGE: "A message is too large for Kafka",
        VerdictKey.TASK_FAILED: "The connector has failed",
        VerdictKey.CONNECTOR_PAUSED: "The connector is paused",
        VerdictKey.CONNECTOR_STOPPED: "The connector is stopped",
        VerdictKey.CONSUMER_DOWN: "Nothing is reading the slot",
        VerdictKey.CONSUMER_FLAPPING: "The connector keeps reconnecting",
        VerdictKey.CONSUMER_FROZEN: "The connector has stopped responding",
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
        VerdictKey.UNPROVEN: "Delivery is not proven yet",
    },
}

HEADLINES = {key: sentence for sentences in _BY_STAGE.values() for key, sentence in sentences.items()}
STAGE_KINDS = {key: kind for kind, sentences in _BY_STAGE.items() for key in sentences if kind}
