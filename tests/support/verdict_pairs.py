"""Each harmful situation beside the most similar harmless one, and the verdict for both.

Critical needs evidence that something is failing or is about to, and ok needs evidence that it works. Where
the samples cannot tell the two situations apart, both get a warning.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, NamedTuple

from outbox_connectors.connector.drift import Drift
from outbox_connectors.definition import Capture, WatchSection
from outbox_pipeline.live_pipeline import LockHolder
from outbox_pipeline.servers.postgres.captured_tables import ConnectorPrivileges
from outbox_pipeline.watch.sources.sample import (
    AskedTable,
    DiskSample,
    GroupDeadLetters,
    KafkaSample,
    Sample,
    TableListing,
    TableStatistics,
    TaskSample,
)
from outbox_pipeline.watch.thresholds import Thresholds, thresholds_of
from support.verdict_samples import SAMPLES, UNLIMITED, lasting
from support.watch_samples import (
    CONNECT,
    CONNECT_GONE,
    HEALTHY,
    KAFKA_GONE,
    MIB,
    NAMES,
    NOW,
    PARTITION,
    POSTGRES_GONE,
    RELAY,
    WAL,
    WRITER,
    down,
    growing,
    later,
    postgres_of,
    relayed,
    with_connect,
    with_dead_letters,
    with_group,
    with_outbox,
    with_postgres,
    with_reconciliation,
    with_sender,
    with_server,
    with_settings,
    with_slot,
)
from support.watched_states import stopped_for

LONG = 330  # seconds, after which a standstill is critical
HEARTBEATS = with_postgres(HEALTHY, heartbeat_senders=1)
TABLES = replace(
    with_postgres(HEALTHY, outbox=None, counts={}, changed_rows=0),
    names=replace(
        NAMES, target=replace(NAMES.target, capture=Capture.TABLES), groups=(), heartbeat_sender="", table=""
    ),
    kafka=KafkaSample({PARTITION: 5000}, {PARTITION: 0}, ()),
    reconciliation=None,
)
UNKNOWN_READER = replace(
    TABLES,
    names=replace(TABLES.names, target=replace(NAMES.target, capture=Capture.UNKNOWN)),
    connect=None,
    kafka=None,
)
UNSTARTED = with_connect(down(TABLES), offset_lsn=None, offset_type=None, used_topics=())
NO_SLOT_YET = with_postgres(UNSTARTED, slots=())
CREATING = with_postgres(with_sender(with_slot(UNSTARTED, confirmed_lsn=None)), transactions=(WRITER,))
SNAPSHOT_ONLY = with_connect(with_postgres(TABLES, slots=()), config={"snapshot.mode": "initial_only"})
PAUSED = with_connect(HEARTBEATS, state="PAUSED", tasks=(TaskSample(0, "PAUSED"),))
WAITS_FOR_STANDBY = with_settings(with_slot(HEARTBEATS, failover=True), synchronized_standby_slots=("one",))
NEAR_LIMIT = with_slot(HEALTHY, restart_lsn=WAL - 9999 * MIB, safe_wal_bytes=100 * MIB)
RECOVERING = with_postgres(HEALTHY, lock_holder=LockHolder(4711, "shop_owner", "outboxctl recover", None))
DRIVER_FLUSHES = {"lsn.flush.mode": "connector_and_driver"}
OLD_ROWS: dict[str, Any] = {
    "oldest_seconds": 9000.0,
    "oldest_free_seconds": 9000.0,
    "oldest_free_position": 1,
}
NO_WORKERS: dict[str, Any] = {"workers": 0, "held": frozenset()}


def each(samples: Sequence[Sample], change: Callable[..., Sample], **changes: Any) -> list[Sample]:
    return [change(sample, **changes) for sample in samples]


def standing(sample: Sample, seconds: int = LONG) -> list[Sample]:
    """The slot does not advance, on a server that writes little WAL."""
    return lasting(sample, seconds, 1000)


def producing(samples: Sequence[Sample]) -> list[Sample]:
    """The topic grows, and its group keeps up."""
    ends = range(5000, 5000 + 100 * len(samples), 100)
    return [with_group(s, end, committed={PARTITION: end}) for s, end in zip(samples, ends, strict=True)]


def delivering(sample: Sample = HEALTHY, seconds: int = LONG) -> list[Sample]:
    """The slot and the stored offset follow the WAL."""
    samples = []
    for one in standing(sample, seconds):
        position = postgres_of(one).server.wal_position - 1000
        moved = with_slot(one, confirmed_lsn=position, restart_lsn=position - 1000)
        samples.append(with_connect(moved, offset_lsn=position))
    return samples


def busy(written: float, read: float, backlog: int = 0, *, monitor: bool = True) -> list[Sample]:
    """Fifteen minutes of a connector that confirms once a minute. Rates are in MiB/s, the backlog in MiB."""
    samples = []
    for second in range(0, 901, 10):
        end = WAL + int(written * second * MIB)
        sent, confirmed = (
            WAL + int(min(read * at - backlog, written * at) * MIB) for at in (second, second // 60 * 60)
        )
        sample = later(TABLES, second, wal=end - WAL)
        sample = with_server(sample, redo_position=end - 100 * MIB, checkpoint_at=sample.at - second % 300)
        sample = with_slot(
            with_sender(sample, **dict.fromkeys(("sent_lsn", "received_lsn"), sent if monitor else None)),
            confirmed_lsn=confirmed,
            restart_lsn=confirmed - 2000,
            safe_wal_bytes=10_240 * MIB - (end - confirmed),
            wal_status="extended",
        )
        samples.append(with_connect(sample, offset_lsn=confirmed))
    return producing(samples)


def snapshot(seconds: float) -> list[Sample]:
    """A snapshot of a table with rows has run for this long, and no record has arrived."""
    session = replace(WRITER, database="shop", user="shop_cdc", application="Debezium General")
    sample = with_postgres(
        UNSTARTED,
        transactions=(replace(session, seconds=seconds),),
        listing=TableListing((AskedTable("public.orders", (1,), (PARTITION[0],), "cud"),)),
        counts={1: TableStatistics(live=100_000)},
    )
    return standing(sample, 10)


def snapshots(*durations: int) -> list[Sample]:
    """Attempts at a snapshot that last this many seconds. Each attempt sends records all the time."""
    samples: list[Sample] = []
    for attempt, seconds in enumerate(durations):
        for second in range(0, seconds, 10):
            sample = later(snapshot(second)[0], 10 * len(samples))
            session = replace(postgres_of(sample).transactions[0], pid=600 + attempt)
            sample = with_postgres(sample, transactions=(session,))
            stored = {"offset_lsn": WAL - 900 + 10 * attempt, "has_offset": False}  # as Debezium 3.7 does
            samples.append(with_connect(sample, used_topics=(PARTITION[0],), **stored))
    return [replace(one, kafka=KafkaSample({PARTITION: 100 * n}, {}, ())) for n, one in enumerate(samples)]


def timing_out(samples: Sequence[Sample], value: str) -> list[Sample]:
    """The connector's role has this idle_in_transaction_session_timeout."""
    timeouts = {"idle_in_transaction_session_timeout": value}
    role = ConnectorPrivileges("shop_cdc", True, [], [], database="shop", timeouts=timeouts)
    return each(samples, with_postgres, connector_role=role)


def writing(samples: Sequence[Sample]) -> list[Sample]:
    """The application keeps adding events."""
    return [with_outbox(sample, inserted=5000 + 10 * number) for number, sample in enumerate(samples)]


def managed(samples: Sequence[Sample]) -> list[Sample]:
    """The connector runs in a service without Connect's REST API."""
    names = replace(NAMES, target=replace(NAMES.target, external=True))
    return each(samples, replace, names=names, connect=None, reconciliation=None)


def advancing(samples: Sequence[Sample]) -> list[Sample]:
    """The relay's first waiting row is a different one in each sample."""
    return [with_relay(sample, oldest_free_position=1 + number) for number, sample in enumerate(samples)]


def reconnecting(quiet_seconds: int, seconds: int) -> list[Sample]:
    """After a quiet time, another session takes the slot every 30 seconds."""
    samples = standing(HEALTHY, quiet_seconds + seconds)
    return [with_sender(s, pid=100 + max(0, int(s.at - NOW) - quiet_seconds) // 30) for s in samples]


def configured(sample: Sample, config: dict[str, str]) -> Sample:
    return with_connect(sample, config={**(CONNECT.config or {}), **config})


def slot_ahead(config: dict[str, str]) -> list[Sample]:
    return each(delivering(configured(TABLES, config), 60), with_connect, offset_lsn=WAL - 1000)


def drifted(key: str, *, routes: bool) -> list[Sample]:
    return delivering(replace(HEALTHY, drift=(Drift(key, "this", "that", routes, "It matters."),)))


def with_relay(sample: Sample, **changes: Any) -> Sample:
    return with_postgres(sample, relay=replace(postgres_of(sample).relay or RELAY, **changes))


def group(**changes: Any) -> list[Sample]:
    return each(delivering(), with_group, **changes)


def disk_nearly_full(key: str) -> list[Sample]:
    samples = lasting(SAMPLES[key][0], 80, MIB)
    return each(samples, replace, disk=DiskSample(free_bytes=500 * MIB))


class Pair(NamedTuple):
    """The samples of two situations, each with its expected severity and verdict."""

    name: str
    harmful: Sequence[Sample]
    harmful_verdict: str
    harmless: Sequence[Sample]
    harmless_verdict: str
    thresholds: Thresholds = Thresholds()


def fault(name: str, key: str, harmless: Sequence[Sample], harmless_verdict: str) -> Pair:
    """A pair in which the harmful situation is the usual example of a critical verdict."""
    return Pair(name, SAMPLES[key], f"critical {key}", harmless, harmless_verdict)


def relay_fault(name: str, key: str) -> Pair:
    """A pair of the same fault of the relay, with rows that have waited for hours and with none."""
    waiting = each(SAMPLES[key], with_relay, **OLD_ROWS)
    empty = each(SAMPLES[key], with_relay, **dict.fromkeys(OLD_ROWS))
    return Pair(name, waiting, f"critical {key}", empty, f"warning {key}")


# fmt: off
PAIRS = [
    # Servers that cannot be reached
    Pair("Kafka is down / only the watch cannot reach it",
         standing(replace(HEARTBEATS, kafka=KAFKA_GONE)), "critical kafka_not_acking",
         delivering(replace(HEARTBEATS, kafka=KAFKA_GONE)), "warning kafka_unreachable"),
    Pair("Kafka is down and the worker has left the slot / Kafka rejects the watch's password",
         standing(replace(down(), kafka=KAFKA_GONE)), "critical kafka_unreachable",
         delivering(replace(HEALTHY, kafka=replace(KAFKA_GONE, refused=True))), "warning kafka_unreachable"),
    Pair("Kafka fails after the watch has lost it / a first status that cannot reach Kafka",
         [*(blind := delivering(replace(HEARTBEATS, kafka=KAFKA_GONE))), *standing(blind[-1])[1:]],
         "critical kafka_not_acking",
         standing(replace(HEARTBEATS, kafka=KAFKA_GONE), 10), "warning kafka_unreachable"),
    Pair("PostgreSQL is down / it rejects the watch's password",
         standing(replace(HEALTHY, postgres=POSTGRES_GONE)), "critical postgres_unreachable",
         standing(replace(HEALTHY, postgres=replace(POSTGRES_GONE, refused=True))),
         "warning postgres_unreachable"),
    Pair("PostgreSQL is down / only the watch cannot reach it",
         standing(replace(HEALTHY, postgres=POSTGRES_GONE), 100), "critical postgres_unreachable",
         producing(standing(replace(HEALTHY, postgres=POSTGRES_GONE))), "warning postgres_unreachable"),
    Pair("the worker is dead / only its REST API cannot be reached",
         standing(replace(down(), connect=CONNECT_GONE)), "critical connect_unreachable",
         each(delivering(), replace, connect=CONNECT_GONE), "warning connect_unreachable"),
    Pair("Kafka misses every sample / it misses one",
         standing(replace(HEALTHY, kafka=KAFKA_GONE), 10), "warning kafka_unreachable",
         [HEALTHY, replace(later(HEALTHY, 5), kafka=KAFKA_GONE)], "ok healthy"),

    # A connector that does not deliver
    Pair("Kafka takes no records / the offset flush is not due yet",
         growing(LONG), "critical kafka_not_acking", growing(50), "ok catching_up"),
    Pair("heartbeats are not confirmed / they are sent only every ten minutes",
         standing(HEARTBEATS, 900), "critical kafka_not_acking", standing(HEARTBEATS, 660), "ok idle",
         thresholds_of(WatchSection(heartbeat_interval=timedelta(minutes=10)))),
    Pair("a pause will cost the slot / there is ample room",
         lasting(with_connect(NEAR_LIMIT, state="PAUSED"), 80, MIB), "critical connector_stopped",
         standing(PAUSED, 3600), "warning connector_stopped"),
    Pair("a stop was forgotten / it has just begun",
         stopped_for(600), "critical connector_stopped", stopped_for(60), "warning connector_stopped"),
    Pair("a synchronized standby is gone / it restarts",
         standing(WAITS_FOR_STANDBY), "critical failover_not_ready",
         standing(WAITS_FOR_STANDBY, 120), "warning failover_not_ready"),
    Pair("nobody reads the slot / the task restarts",
         standing(down()), "critical connector_down", standing(down(), 30), "warning connector_down"),
    Pair("an unknown reader's slot is nearly lost / that reader runs on a schedule",
         lasting(with_slot(down(UNKNOWN_READER), restart_lsn=WAL - 9999 * MIB, safe_wal_bytes=100 * MIB)),
         "critical connector_down", standing(down(UNKNOWN_READER)), "warning connector_down"),
    Pair("the task is in a crash loop / the workers of a quiet connector are restarted",
         writing(reconnecting(0, 400)), "critical connector_flapping",
         reconnecting(400, 130), "warning connector_flapping"),
    Pair("the task keeps sending the same records / an idle connector is updated again and again",
         producing(reconnecting(0, 400)), "critical connector_flapping",
         reconnecting(0, 400), "warning connector_flapping"),
    Pair("a snapshot keeps starting over / it has been restarted once",
         snapshots(*[40] * 10), "critical connector_flapping", snapshots(400, 400), "ok snapshot_running"),
    Pair("a long snapshot keeps starting over / the third attempt has outlasted the others",
         snapshots(300, 300, 300, 100), "critical connector_flapping",
         snapshots(40, 40, 400), "ok snapshot_running"),
    Pair("a snapshot with a short time-out has started again / its time-out is a day",
         timing_out(snapshots(40, 40), "10s"), "warning connector_flapping",
         timing_out(snapshots(40, 40), "1d"), "ok snapshot_running"),
    Pair("a time-out ends each attempt between two samples / the connector streams",
         each(timing_out(snapshots(*[40] * 10), "2s"), with_postgres, transactions=()),
         "critical connector_flapping", timing_out(delivering(TABLES), "2s"), "ok unverified"),
    Pair("a snapshot hangs / it has just sent its last record",
         [*(running := snapshots(200)), *standing(running[-1])[1:]], "critical kafka_not_acking",
         [*running, *standing(running[-1], 60)[1:]], "ok snapshot_running"),
    Pair("a managed connector's records stop / it delivers one large transaction",
         managed(growing(LONG)), "critical kafka_not_acking",
         producing(managed(growing(LONG, rows=1000))), "warning kafka_not_acking"),
    Pair("the worker hangs / its clock is behind",
         [later(HEALTHY, second, reply=False) for second in range(0, LONG, 10)], "critical connector_frozen",
         delivering(with_sender(HEALTHY, reply_at=NOW - 3600)), "ok healthy"),
    Pair("a transaction is decoded again and again / it is decoded once",
         [with_slot(s, spill_bytes=n * MIB) for n, s in enumerate(reconnecting(0, 400))],
         "critical decode_loop",
         [with_slot(s, spill_bytes=n * MIB) for n, s in enumerate(standing(HEALTHY, 80))], "ok healthy"),
    fault("the task has failed / it is being assigned", "task_failed",
          standing(with_connect(down(), tasks=(TaskSample(0, "UNASSIGNED"),)), 30), "warning connector_down"),
    Pair("a snapshot delivers nothing / it has just begun",
         snapshot(7200), "warning kafka_not_acking", snapshot(20), "ok snapshot_running"),
    Pair("a snapshot delivers nothing / it is long",
         snapshot(100), "warning kafka_not_acking", producing(snapshot(7200)), "ok snapshot_running"),
    Pair("the router sends events elsewhere / errors are tolerated, and none has occurred",
         drifted("transforms", routes=True), "critical configuration_drift",
         drifted("errors.tolerance", routes=False), "warning configuration_drift"),

    # WAL that piles up
    Pair("the connector is steadily too slow / it keeps up with a busy server",
         busy(8, 4), "critical time_running_out", busy(8, 100), "ok unverified"),
    Pair("the connector is too slow / it keeps up; both seen without pg_monitor",
         busy(8, 4, monitor=False), "critical time_running_out",
         busy(8, 100, monitor=False), "ok unverified"),
    Pair("a large backlog grows / it shrinks slowly",
         busy(4, 2, 5000), "critical time_running_out", busy(4, 5, 5000), "ok catching_up"),
    Pair("the connector will reach the limit in hours / in days",
         busy(2, 1), "warning time_running_out", busy(2, 1.98, 1000), "warning catching_up"),
    Pair("a backlog keeps growing, far from the limit / it shrinks",
         busy(0.2, 0.05), "warning catching_up", busy(0.2, 0.25, 200), "ok catching_up"),
    fault("the slot stands near the limit / far from it", "time_running_out",
          lasting(with_slot(HEALTHY, restart_lsn=WAL - 100 * MIB), 80, 100), "ok healthy"),
    Pair("quiet tables near the limit / far from it",
         lasting(with_slot(NEAR_LIMIT, confirmed_lsn=WAL - 100 * MIB), 120), "critical heartbeat_missing",
         SAMPLES["heartbeat_missing"], "warning heartbeat_missing"),
    Pair("an open transaction will cost the slot / there is ample room",
         lasting(with_postgres(NEAR_LIMIT, transactions=(WRITER,))), "critical pinned_by_transaction",
         SAMPLES["pinned_by_transaction"], "warning pinned_by_transaction"),
    Pair("an open transaction blocks the creation of the slot / it delays it for a moment",
         standing(CREATING), "critical pinned_by_transaction",
         standing(CREATING, 60), "warning pinned_by_transaction"),
    Pair("an open transaction keeps much WAL / it keeps little",
         SAMPLES["pinned_by_transaction"], "warning pinned_by_transaction",
         delivering(with_postgres(HEALTHY, transactions=(WRITER,))), "ok healthy"),
    Pair("another slot fills the disk / max_slot_wal_keep_size limits it",
         disk_nearly_full("wal_kept_by_other_slot"), "critical wal_kept_by_other_slot",
         each(SAMPLES["wal_kept_by_other_slot"], with_settings, slot_cap_bytes=10_240 * MIB), "ok healthy"),
    Pair("the archiver fills the disk / it has failed for a moment",
         disk_nearly_full("unexplained_wal"), "critical unexplained_wal",
         standing(with_server(HEALTHY, archive_failing=True, unarchived_since=NOW), 30), "ok healthy"),
    fault("the slot is over its limit / it only exceeds max_wal_size", "slot_unreserved",
          delivering(with_slot(HEALTHY, wal_status="extended")), "ok healthy"),
    fault("the slot is lost / nothing limits it", "slot_lost", lasting(UNLIMITED), "warning wal_unbounded"),
    fault("the slot's catalog_xmin is very old / it is old", "catalog_xmin_old",
          lasting(with_slot(HEALTHY, catalog_xmin_age=60_000_000)), "warning catalog_xmin_old"),

    # The slot, the stored offset and the publication
    fault("the slot was dropped / the relay needs none", "slot_missing",
          lasting(relayed(HEALTHY)), "ok healthy"),
    Pair("the connector never creates its slot / it has just been registered",
         standing(NO_SLOT_YET), "critical slot_missing", standing(NO_SLOT_YET, 10), "warning slot_missing"),
    Pair("a connector of tables has lost its slot / it only takes a snapshot",
         lasting(with_postgres(TABLES, slots=())), "critical slot_missing",
         lasting(SNAPSHOT_ONLY), "ok unverified"),
    Pair("a slot was never seen and Connect is down / none is needed, and Connect misses one sample",
         lasting(replace(NO_SLOT_YET, connect=CONNECT_GONE)), "critical slot_missing",
         [SNAPSHOT_ONLY, replace(later(SNAPSHOT_ONLY, 5), connect=CONNECT_GONE)], "ok unverified"),
    fault("the slot has another plug-in / no configuration says which is right", "slot_foreign",
          standing(with_slot(UNKNOWN_READER, plugin="test_decoding"), 30), "ok unverified"),
    fault("another program reads the slot / the connector's user is a reference", "slot_taken",
          delivering(configured(HEALTHY, {"database.user": "${env:USER}"})), "ok healthy"),
    fault("the offset is from before a restore / it was read after the WAL position", "history_diverged",
          [with_connect(HEALTHY, offset_lsn=WAL + 1000)], "ok healthy"),
    fault("the slot was recreated / it was read after the offset", "offset_behind_slot",
          [HEALTHY, with_slot(later(HEALTHY, 1, wal=5000), confirmed_lsn=WAL + 4000, restart_lsn=WAL)],
          "ok healthy"),
    Pair("the driver has passed the offset, which fails the next start / the connector follows the slot",
         slot_ahead(DRIVER_FLUSHES), "critical offset_behind_slot",
         slot_ahead({**DRIVER_FLUSHES, "offset.mismatch.strategy": "trust_slot"}),
         "warning offset_behind_slot"),
    fault("the offset cannot be read / none is stored yet", "offset_unreadable",
          lasting(with_connect(HEALTHY, offset_lsn=None)), "ok healthy"),
    fault("the publication was dropped / the relay needs none", "publication_missing",
          lasting(with_postgres(relayed(HEALTHY), publication=None)), "ok healthy"),
    fault("the outbox is not published / the relay does not need that", "table_not_published",
          each(SAMPLES["table_not_published"], relayed), "ok healthy"),
    fault("the outbox was dropped / the connector has no outbox", "table_missing",
          delivering(TABLES), "ok unverified"),
    fault("a reshard was interrupted / it has finished", "shards_differ", delivering(), "ok healthy"),
    fault("this is another database / that could not be checked", "other_database",
          delivering(replace(HEALTHY, identity_problem="permission denied")), "ok healthy"),
    fault("the database has a problem / it could not be checked", "database_problem",
          delivering(with_postgres(HEALTHY, why_not_checked="permission denied")), "ok healthy"),

    # Events and consumer groups
    fault("events are missing / they are in flight", "events_missing", SAMPLES["verifying"], "ok verifying"),
    Pair("the comparison is broken / the rows cannot be compared",
         SAMPLES["reconciliation_stale"], "warning reconciliation_stale",
         SAMPLES["unverified"], "ok unverified"),
    Pair("a recovery repairs a loss / it is a precaution",
         lasting(with_reconciliation(RECOVERING, missing=3)), "critical recovery_running",
         delivering(RECOVERING), "warning recovery_running"),
    fault("a Kafka transaction hangs / the broker is about to abort it", "transaction_hanging",
          SAMPLES["transaction_hanging"][:1], "ok healthy"),
    fault("records expired unread / their group is not watched", "records_expired",
          each(SAMPLES["records_expired"], replace, names=replace(NAMES, groups=())), "ok healthy"),
    Pair("a consumer has died / it is not deployed yet, or Kafka has deleted its offsets",
         group(end=5100, state="EMPTY", members=0), "critical group_stopped",
         group(end=5100, state="DEAD", members=0, committed={}), "warning group_stopped"),
    Pair("a consumer fails before its first commit / it is not deployed yet",
         group(end=5100, state="EMPTY", members=0, committed={}), "critical group_stopped",
         group(end=5100, state="DEAD", members=0, committed={}), "warning group_stopped"),
    Pair("a consumer has dead letters / its inbox is in another database",
         lasting(with_dead_letters(HEALTHY, 1)), "warning group_dead_letters",
         lasting(with_postgres(HEALTHY, dead_letters=GroupDeadLetters())), "ok healthy"),
    Pair("a handler is stuck / a stopped consumer has nothing to read",
         group(end=5100), "critical group_stopped", group(state="EMPTY", members=0), "ok healthy"),

    # The relay
    Pair("the relay is stuck / it publishes backdated events",
         standing(relayed(HEALTHY, **OLD_ROWS), 10), "critical relay_behind",
         producing(standing(relayed(HEALTHY, **OLD_ROWS), 10)), "warning relay_behind"),
    Pair("one topic is stuck while others flow / a long backfill advances, and Kafka is not sampled",
         producing(standing(relayed(HEALTHY, **OLD_ROWS))), "critical relay_behind",
         advancing(standing(replace(relayed(HEALTHY, **OLD_ROWS), kafka=None))), "warning relay_behind"),
    Pair("old rows wait for the relay / they wait behind a dead letter",
         lasting(relayed(HEALTHY, dead_letters=1, **OLD_ROWS)), "critical relay_behind",
         lasting(relayed(HEALTHY, dead_letters=1, blocking=1, oldest_seconds=9000.0)),
         "warning relay_dead_letters"),
    relay_fault("no relay runs while rows wait / none wait", "relay_not_running"),
    Pair("the relay has died / it restarts",
         SAMPLES["relay_not_running"], "warning relay_not_running",
         [relayed(HEALTHY), later(relayed(HEALTHY, **NO_WORKERS), 5)], "ok healthy"),
    Pair("a stripe is abandoned / the workers are taking it over",
         lasting(relayed(HEALTHY, held=frozenset(range(6)), **OLD_ROWS)), "critical relay_behind",
         [relayed(HEALTHY, held=frozenset(range(6)))], "ok healthy"),
    relay_fault("RabbitMQ is down while rows wait / none wait", "rabbitmq_unreachable"),
    relay_fault("RabbitMQ blocks publishers while rows wait / none wait", "rabbitmq_blocked"),
    relay_fault("the exchange is missing while rows wait / none wait", "exchange_unwritable"),
    Pair("the relay is dead, and the watch sees a standby / the relay works, which looks the same there",
         lasting(with_server(relayed(HEALTHY, **NO_WORKERS, **OLD_ROWS), in_recovery=True)),
         "warning unverified",
         lasting(with_server(relayed(HEALTHY, **NO_WORKERS), in_recovery=True)), "warning unverified"),
    fault("a switch was interrupted / it is running", "switch_unfinished",
          lasting(relayed(HEALTHY, switching=True, **NO_WORKERS)), "ok switch_unfinished"),
    Pair("a switch hangs / it is running",
         lasting(relayed(HEALTHY, switching=True, **NO_WORKERS, **OLD_ROWS)), "warning switch_unfinished",
         [relayed(HEALTHY, switching=True, **NO_WORKERS, oldest_free_seconds=5.0)], "ok switch_unfinished"),
    fault("connector and relay both publish / the connector has taken over", "two_publishers",
          each(SAMPLES["two_publishers"], with_relay, **NO_WORKERS), "warning two_publishers"),
]
# fmt: on
