"""For every verdict, samples that lead to it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from outbox_connectors.connector.drift import Drift
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline.destinations.protocol import DestinationNames, DestinationSample
from outbox_pipeline.live_pipeline import LockHolder
from outbox_pipeline.reconciliation import Outcome, OutcomeCount, ReasonCode
from outbox_pipeline.servers.postgres import shard_layout
from outbox_pipeline.servers.state.gap_table import ExpiredRecords
from outbox_pipeline.watch.sources.sample import Sample, TaskSample
from outbox_pipeline.watch.verdict import UnreachableSource
from support.watch_samples import (
    CONNECT_GONE,
    HEALTHY,
    KAFKA_GONE,
    MIB,
    NAMES,
    NOW,
    OVERDUE,
    POSTGRES_GONE,
    PUBLICATION,
    RELAY,
    SLOT,
    WAL,
    WRITER,
    down,
    growing,
    later,
    relayed,
    with_connect,
    with_dead_letters,
    with_group,
    with_outbox,
    with_overdue_transactions,
    with_postgres,
    with_reconciliation,
    with_sender,
    with_server,
    with_settings,
    with_slot,
)
from support.watched_states import stopped_for

UNLIMITED = with_slot(with_settings(HEALTHY, slot_cap_bytes=None), safe_wal_bytes=None)
DEAD_STANDBY = replace(
    SLOT,
    name="standby_1",
    kind="physical",
    plugin=None,
    database=None,
    sender=None,
    restart_lsn=WAL - 719 * MIB,
    confirmed_lsn=None,
)
NO_IDENTITY = Finding(
    "there is no replica identity on public.tags, so publication shop causes UPDATE and DELETE to fail",
    NextStep("add a primary key"),
    code="no_replica_identity",
    severity=Severity.CRITICAL,
)
_TOPIC = "outbox.event.order"
_WAITING: dict[str, Any] = {"oldest_seconds": 90.0, "oldest_free_seconds": 90.0}
_REFUSED = 'PSQLException: FATAL: password authentication failed for user "shop_cdc"'


def lasting(sample: Sample, seconds: int = 80, wal_rate: int = 100_000) -> list[Sample]:
    """The same state every ten seconds, while the server writes `wal_rate` bytes a second."""
    return [later(sample, second, wal=second * wal_rate) for second in range(0, seconds + 1, 10)]


def _to_rabbitmq(answer: DestinationSample | UnreachableSource, **relay: Any) -> list[Sample]:
    destination = DestinationNames("rabbitmq", ("rabbitmq",), "queue", (("exchange", "shop"),))
    names = replace(NAMES, destination=destination, topics=(), groups=())
    return lasting(
        replace(relayed(HEALTHY, **relay), names=names, connect=None, kafka=None, destination=answer)
    )


def _broker_fault(key: str, cause: str, advice: str) -> list[Sample]:
    fault = Finding(cause, NextStep(advice), code=key, severity=Severity.WARNING)
    return _to_rabbitmq(DestinationSample(faults=(fault,)), **_WAITING)


def _reconnecting(spilled_bytes: int) -> list[Sample]:
    return [
        with_slot(with_sender(sample, pid=100 + number), spill_bytes=number * spilled_bytes)
        for number, sample in enumerate(lasting(HEALTHY))
    ]


def _interrupted_reshard() -> list[Sample]:
    document = {"database": SLOT.database, "comments": {"a": shard_layout.ShardPhase.DRAINING.comment}}
    slots = [replace(SLOT, name=name) for name in ("a_1of2", "a_2of2")]
    return lasting(with_postgres(down(), layout=shard_layout.parse(document, slots, "a", "a")))


def _falling_behind() -> list[Sample]:
    return [
        with_group(sample, end=9000 + 500 * number, committed={(_TOPIC, 0): 5000 + number})
        for number, sample in enumerate(lasting(HEALTHY))
    ]


SAMPLES: dict[str, list[Sample]] = {
    "catalog_xmin_old": lasting(with_slot(HEALTHY, catalog_xmin_age=250_000_000)),
    "catching_up": growing(50),
    "configuration_drift": lasting(
        replace(
            HEALTHY, drift=(Drift("snapshot.mode", "initial", "no_data", False, "every row is sent again"),)
        )
    ),
    "connect_unreachable": lasting(replace(down(), connect=CONNECT_GONE)),
    "connector_down": lasting(down()),
    "connector_flapping": _reconnecting(0),
    "connector_frozen": [later(HEALTHY, s, wal=s * MIB, reply=False) for s in range(0, 70, 10)],
    "connector_stopped": stopped_for(600),
    "database_problem": lasting(with_postgres(HEALTHY, problems=(NO_IDENTITY,))),
    "decode_loop": _reconnecting(50 * MIB),
    "events_missing": lasting(
        with_reconciliation(
            HEALTHY, missing=3, groups=(OutcomeCount(Outcome.MISSING, _TOPIC, ReasonCode.NONE, NOW, 3),)
        )
    ),
    "events_unknown": lasting(
        with_reconciliation(
            HEALTHY,
            unknown=7,
            unknown_scope="unknown-7-0123abcd",
            groups=(OutcomeCount(Outcome.UNKNOWN, _TOPIC, ReasonCode.BEFORE_FIRST_LOOK, NOW, 7),),
        )
    ),
    "events_unroutable": _to_rabbitmq(DestinationSample(), dead_letters=3, unroutable=3),
    "exchange_unwritable": _broker_fault(
        "exchange_unwritable", "exchange shop does not exist", "declare the exchange"
    ),
    "failover_not_ready": lasting(replace(HEALTHY, names=replace(NAMES, failover=True))),
    "group_dead_letters": lasting(with_dead_letters(HEALTHY, 50)),
    "group_lagging": _falling_behind(),
    "group_stopped": lasting(with_group(HEALTHY, end=5100, state="EMPTY", members=0)),
    "healthy": lasting(HEALTHY),
    "heartbeat_missing": lasting(HEALTHY, 120, MIB),
    "history_diverged": lasting(with_connect(HEALTHY, offset_lsn=WAL + 100 * MIB)),
    "idle": lasting(HEALTHY, 400, 100),
    "kafka_not_acking": growing(180),
    "kafka_unreachable": lasting(replace(HEALTHY, kafka=KAFKA_GONE)),
    "maintenance_overdue": lasting(
        replace(
            with_outbox(HEALTHY, oldest_seconds=20 * 86_400),
            names=replace(NAMES, retention_seconds=7 * 86_400),
        )
    ),
    "offset_behind_slot": lasting(with_connect(down(), offset_lsn=WAL - 64 * MIB)),
    "offset_unreadable": lasting(with_connect(down(), offset_lsn=None, offset_unreadable=True)),
    "other_database": lasting(replace(HEALTHY, other_database="connector shop reads another server")),
    "outbox_not_vacuumable": lasting(
        with_postgres(
            with_outbox(HEALTHY, dead=200_000, live=10), transactions=(replace(WRITER, database="shop"),)
        )
    ),
    "pinned_by_transaction": lasting(
        with_postgres(with_slot(HEALTHY, restart_lsn=WAL - 200 * MIB), transactions=(WRITER,))
    ),
    "postgres_unreachable": lasting(replace(HEALTHY, postgres=POSTGRES_GONE)),
    "publication_missing": lasting(with_postgres(HEALTHY, publication=None)),
    "rabbitmq_blocked": _broker_fault(
        "rabbitmq_blocked",
        "a memory or disk alarm of RabbitMQ blocks all publishers",
        "free up memory or disk space",
    ),
    "rabbitmq_unreachable": _to_rabbitmq(
        UnreachableSource("rabbitmq", "rabbitmq:5672: connection refused", "check relay.url"), **_WAITING
    ),
    "reconciliation_stale": lasting(with_reconciliation(HEALTHY, compared_until=NOW - 900)),
    "records_expired": lasting(
        replace(HEALTHY, gaps=(ExpiredRecords("billing", _TOPIC, "order", 21, 21, int(NOW)).gap(),))
    ),
    "recovery_running": lasting(
        with_postgres(down(), lock_holder=LockHolder(4711, "shop_owner", "outboxctl recover", None))
    ),
    "relay_behind": lasting(relayed(HEALTHY, **_WAITING)),
    "relay_dead_letters": lasting(relayed(HEALTHY, dead_letters=3, blocking=1)),
    "relay_not_running": lasting(relayed(HEALTHY, workers=0, held=frozenset(), **_WAITING)),
    "relay_stripe_unowned": lasting(relayed(HEALTHY, held=frozenset(range(6)))),
    "shards_differ": _interrupted_reshard(),
    "slot_foreign": lasting(with_slot(down(), plugin="test_decoding")),
    "slot_lost": lasting(with_slot(down(), wal_status="lost", restart_lsn=None, safe_wal_bytes=None)),
    "slot_missing": lasting(with_postgres(HEALTHY, slots=())),
    "slot_taken": lasting(with_sender(HEALTHY, user="postgres", application="pg_recvlogical")),
    "slot_unreserved": lasting(
        with_slot(
            with_settings(down(), slot_cap_bytes=1024 * MIB),
            restart_lsn=WAL - 1050 * MIB,
            wal_status="unreserved",
            safe_wal_bytes=-32 * MIB,
        )
    ),
    "slots_nearly_full": lasting(
        with_postgres(HEALTHY, slots=(SLOT, *(replace(SLOT, name=f"old_{n}", sender=None) for n in range(8))))
    ),
    "snapshot_running": lasting(with_connect(HEALTHY, incremental_snapshot=True)),
    "switch_unfinished": lasting(
        with_postgres(down(), relay=replace(RELAY, switch_begun=True, workers=0, **_WAITING))
    ),
    "table_missing": lasting(with_postgres(HEALTHY, outbox=None)),
    "table_not_published": lasting(
        with_postgres(HEALTHY, publication=replace(PUBLICATION, covers_table=False))
    ),
    "task_failed": lasting(
        with_connect(down(), tasks=(TaskSample(0, "FAILED", _REFUSED, exceptions=(_REFUSED,)),))
    ),
    "time_running_out": lasting(with_slot(HEALTHY, restart_lsn=WAL - 9999 * MIB, safe_wal_bytes=100 * MIB)),
    "transaction_hanging": lasting(with_overdue_transactions(HEALTHY, OVERDUE)),
    "two_publishers": lasting(with_postgres(HEALTHY, relay=RELAY)),
    "unexplained_wal": lasting(with_server(UNLIMITED, archive_failing=True, unarchived_since=NOW - 600)),
    "unverified": lasting(with_reconciliation(HEALTHY, unavailable="this role may not read the outbox")),
    "verifying": lasting(with_reconciliation(HEALTHY, compared_until=NOW - 25, in_flight=2)),
    "wal_kept_by_other_slot": lasting(
        with_postgres(with_server(UNLIMITED, wal_dir_bytes=768 * MIB), slots=(SLOT, DEAD_STANDBY))
    ),
    "wal_unbounded": lasting(UNLIMITED),
}
