"""Rules for a slot that is being read, but does not advance or is behind."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.table_topics import table_topics
from outbox_connectors.definition import Capture
from outbox_connectors.findings import NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import count, duration, size
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.database_checks import missing_heartbeat
from outbox_pipeline.servers.postgres.positions import SET_UP
from outbox_pipeline.servers.postgres.shell_commands import ADOPT
from outbox_pipeline.watch.estimates import catch_up
from outbox_pipeline.watch.estimates.facts import Facts, unchanged_seconds
from outbox_pipeline.watch.estimates.waiting_rows import LONGEST_DELAY_SECONDS
from outbox_pipeline.watch.past.arrivals import TableArrivals
from outbox_pipeline.watch.rules import NO_KAFKA, Effect, Setup, VerdictKind, arrivals, delivery
from outbox_pipeline.watch.rules.connector import is_frozen
from outbox_pipeline.watch.rules.figures import wal_figures
from outbox_pipeline.watch.rules.next_steps import RECREATE_TOPIC, SPEED_UP
from outbox_pipeline.watch.rules.pins import time_running_out_severity
from outbox_pipeline.watch.rules.server import still_delivers
from outbox_pipeline.watch.rules.slot_and_offset import offset_unknown

YOUNG_SNAPSHOT_SECONDS = 120.0  # well below the four minutes of the alert OutboxDeliveryStopped
_RESTART_WORKER = "perform the check described in this verdict's runbook, then restart the worker"
LET_CONNECT_CREATE = (
    'let Connect create topics by setting topic.creation.default.partitions="-1" and '
    'topic.creation.default.replication.factor="-1"'
)
_CHECK_KAFKA = NextStep(
    f"check the topics, ACLs and brokers. If they are fine and delivery is still stalled, {_RESTART_WORKER}",
    (outboxctl("doctor"),),
)


@VerdictKind(
    "kafka_not_acking",
    "topic",
    "Kafka is not acknowledging events",
    Severity.WARNING,
    precedence=580,
    setups=Setup.CONNECTOR,
    effect=Effect.STANDSTILL,
    explains=NO_KAFKA,
)
def kafka_not_acking(facts: Facts) -> Problem | None:
    """Report a connector that holds the slot but does not confirm any of the waiting data.

    The stall must have lasted for `thresholds.stuck` seconds. The same limit applies to a snapshot that
    delivers nothing. A missing topic can be reported before any data is waiting for it. A frozen connector is
    reported by `connector_frozen` instead.
    """
    if snapshot := facts.sample.snapshot_session:
        is_overdue = (snapshot.seconds or facts.confirmed_still) >= facts.thresholds.stuck
        return _snapshot_stalled(facts) if is_overdue else None

    slot, sender = facts.slot, facts.sender
    if slot is None or not slot.active or facts.unconfirmed is None or is_frozen(facts):
        return None
    if (missing := _topic_missing(facts) or _topic_not_created(facts) or _snapshot_unsent(facts)) is not None:
        return missing
    if not (_rows_waiting(facts) or sending_heartbeats(facts)):
        return None  # there is nothing to acknowledge

    outage = facts.unreachable("kafka")
    stalled = facts.unacknowledged_seconds
    if outage is not None and not outage.refused:  # brokers that reject this client are running
        if still_delivers(facts) or not facts.unconfirmed:
            return None  # unreachable only from here, or nothing to deliver
        if stalled < facts.thresholds.stuck:
            return None  # too early to tell; `kafka_unreachable` reports the outage
        step = NextStep("start the brokers; the connector resumes automatically")
        reason = Problem(f"Kafka is unreachable: {outage.reason}", step)
    else:
        if stalled < facts.thresholds.stuck or not facts.undelivered:
            return None
        reason = _why_not_taken(facts) if facts.names.capture is Capture.OUTBOX else _without_outbox(facts)

    written = facts.waiting.count
    rows = f", although {count(written, 'row was', 'rows were')} written" if written else ""
    return Problem(
        f"the connector reads slot {slot.name} but has confirmed nothing for {duration(stalled)}{rows}",
        reason.next_step,
        explanation=reason.sentences,
        evidence={
            "stalled_seconds": stalled,
            "flush_lag": sender.flush_lag if sender else None,
            "inserted_since": facts.waiting.count,
        },
        stalled=0.0 if _may_deliver_large_transaction(facts) else stalled,
        details=wal_figures(facts),
    )


def waiting_position(facts: Facts) -> int | None:
    """Return a number that changes only if the connector makes progress, or 0 if it has nothing to deliver.

    The number is normally the WAL position that the connector has reached. It comes from the servers, so it
    does not depend on how long this process has been running. The result is 0 during a pause, and None if it
    is not known whether anything is waiting.
    """
    slot, snapshot = facts.slot, facts.sample.snapshot_session
    if slot is None or slot.confirmed_lsn is None or facts.is_copy or facts.names.capture is Capture.UNKNOWN:
        return None
    if facts.connect is not None and facts.connect.state == "PAUSED":
        return 0
    # The records of a young snapshot prove nothing, because the snapshot may keep starting over.
    if snapshot is not None and (snapshot.seconds is None or snapshot.seconds >= YOUNG_SNAPSHOT_SECONDS):
        records = _snapshot_records(facts)
        return 0 if records is None else records + 1

    if not slot.active or _must_advance(facts):
        # Within a large transaction, only the stored offset advances. It is behind the slot if other
        # transactions have committed since that row was written, so the distance counts in both directions.
        offsets = [point.streamed for point in facts.points if point.streamed is not None]
        return slot.confirmed_lsn + (abs(offsets[-1] - slot.confirmed_lsn) if offsets else 0)

    # The statistics show only the rows that were written since the first sample.
    has_history = facts.sample.at - facts.points[0].at >= facts.thresholds.stuck
    status = facts.sample.reconciliation
    is_verified = status is not None and status.covers_every_event and delivery.is_current(facts)
    return 0 if has_history or is_verified or not facts.undelivered else None


def _must_advance(facts: Facts) -> bool:
    """Return whether events or frequent heartbeats are waiting for the reader of an active slot."""
    if not facts.undelivered or _may_deliver_large_transaction(facts):
        return False
    status = facts.sample.reconciliation
    if status is not None and status.in_flight and not delivery.is_current(facts):
        return True
    return bool(_rows_waiting(facts)) or (sending_heartbeats(facts) and not facts.thresholds.heartbeat_pause)


def _may_deliver_large_transaction(facts: Facts) -> bool:
    """Return whether records are arriving, and no stored offset can show whether they are progress."""
    return offset_unknown(facts) and facts.records_arrive


def _snapshot_records(facts: Facts) -> int | None:
    """Return the number of records in the connector's topics, or None if a snapshot need not increase it."""
    topics = table_topics((facts.connect.config if facts.connect else None) or {})
    return None if topics.unknown or topics.may_drop else facts.present.produced


def _snapshot_stalled(facts: Facts) -> Problem | None:
    """Report a snapshot that cannot send its records, or has sent none for `thresholds.stuck` seconds."""
    stalled = unchanged_seconds(facts.points, lambda point: point.snapshot_pid)
    if facts.present.produced is not None:
        stalled = min(stalled, unchanged_seconds(facts.points, lambda point: point.produced))

    if explained := _topic_not_created(facts) or _snapshot_unsent(facts):
        return replace(explained, stalled=stalled)
    if _snapshot_records(facts) is None or stalled < facts.thresholds.stuck:
        return None
    return Problem(
        f"the snapshot of connector {facts.names.connector} has sent no record for {duration(stalled)}",
        NextStep("look for the connector's sessions in pg_stat_activity, and check the worker's log"),
        evidence={"stalled_seconds": stalled},
        stalled=stalled,
        details=wal_figures(facts),
        explanation=("It may be waiting for a lock, a slow query or Kafka",),
    )


def _rows_waiting(facts: Facts) -> int | None:
    """Estimate how many outbox rows, or changes of captured tables, are waiting for delivery.

    The estimate is the number of changes in the table statistics since the slot or the stored offset last
    advanced. Records that have arrived since then are normally subtracted.

    The estimate is too high in two cases. In a sharded pipeline, it includes the rows of other shards. If the
    stored offset is unknown, it includes delivered rows, because these are confirmed to the slot only with
    the next record. To avoid a false alarm in these cases, 0 is returned while the reconciliation is up to
    date.

    The result is None if the number is not known yet.
    """
    too_high = facts.names.shard is not None or offset_unknown(facts)
    status = facts.sample.reconciliation
    # If all rows are deleted immediately, the reconciliation finds none and always looks up to date.
    has_rows = status is not None and (status.rows_kept or status.delivered > 0)
    if too_high and has_rows and delivery.is_current(facts):
        return 0
    return facts.waiting.count


def _topic_missing(facts: Facts) -> Problem | None:
    """Report a missing topic that Connect will not create, even if no event is waiting for that topic yet.

    Connect does not create a topic in these cases, and its producer then waits forever (measured on 4.3.1):

    - The connector has no `topic.creation.*` settings.
    - The topic was deleted while the task was running.
    """
    config = facts.connect.config if facts.connect else None
    created_by_connect = config is None or View(config).creates_topics

    existed_before: set[str] = set()
    for point in facts.sample_past:
        existed_before.update(point.topics)

    absent = facts.kafka.missing_topics if facts.kafka else ()
    missing = [name for name in absent if name in existed_before or not created_by_connect]
    if not missing or not facts.slot:
        return None

    others = f" (and {len(missing) - 1} more)" if len(missing) > 1 else ""
    stalled = facts.unacknowledged_seconds
    waits = f"The connector has confirmed nothing for {duration(stalled)}" if stalled >= 1 else ""
    return Problem(
        f"topic {missing[0]}{others} does not exist",
        RECREATE_TOPIC,
        evidence={"missing_topics": missing, "stalled_seconds": stalled},
        stalled=stalled,
        details=wal_figures(facts),
        explanation=(
            "The next event for this topic will block Connect's producer forever, and all later events will "
            "wait behind it",
            waits,
        ),
    )


def _topic_not_created(facts: Facts) -> Problem | None:
    """Report that a connector without an outbox is waiting for a topic that is not created automatically.

    The task stays RUNNING, and stores no offset (measured on Debezium 2.7 with Kafka Connect 4.3).
    """
    connect = facts.connect
    if facts.names.capture is Capture.OUTBOX or connect is None or not facts.past:
        return None
    if blocked := arrivals.without_topic(facts):
        return _tables_without_topic(facts, blocked)
    if facts.records_arrive:  # so the producer is not waiting
        return None

    # A table's topic is needed by the initial snapshot, and after that only by a change.
    no_offset = connect.offset_known and connect.offset_lsn is None
    in_snapshot = no_offset and View(connect.config or {}).get("snapshot.mode", "initial") == "initial"
    is_stalled = bool(facts.waiting.count) and facts.unacknowledged_seconds >= facts.thresholds.stuck
    needed = facts.missing_table_topics(only_with_rows=True) if in_snapshot or is_stalled else []
    return uncreated_topics(facts, needed)


def _tables_without_topic(facts: Facts, blocked: Sequence[TableArrivals]) -> Problem | None:
    topics = sorted({topic for entry in blocked for topic in entry.table.topics})
    waited = [facts.sample.at - entry.awaited_at for entry in blocked if entry.awaited_at]
    stalled = max([facts.unacknowledged_seconds, *waited])

    if deleted := [topic for topic in topics if topic in facts.arrivals.ends]:
        return Problem(
            f"topic {some_of(deleted)} has been deleted",
            NextStep("create the topic again. Its earlier records can be replaced only by a snapshot"),
            evidence={"missing_topics": topics},
            stalled=stalled,
            details=wal_figures(facts),
            explanation=(
                "Connect's producer waits for it as soon as its table changes, which blocks all later "
                "changes",
            ),
        )

    diagnosis = uncreated_topics(facts, topics)
    if diagnosis and not (waited or facts.waiting.count):
        unknown = "Either a change is already waiting for the topic, or the next one will"
        diagnosis = diagnosis.explained(unknown)
    return diagnosis and replace(diagnosis, stalled=stalled)


def uncreated_topics(facts: Facts, of_tables: Sequence[str]) -> Problem | None:
    """Report missing topics that Connect will not create: those in `of_tables`, and the heartbeat topic."""
    view = View((facts.connect.config if facts.connect else None) or {})
    if facts.kafka is None or view.creates_topics:
        return None

    missing = list(of_tables)
    heartbeat_topic = table_topics(view.config).heartbeat_topic
    if heartbeat_topic and facts.kafka.heartbeat_topic is False:
        missing.insert(0, heartbeat_topic)
    if not missing:
        return None

    condition = "With the current settings, neither the brokers nor Connect create topics, so"
    if facts.kafka.may_create_topics:
        condition = "Unless the brokers create topics on demand,"
    return Problem(
        f"Kafka has no topic {some_of(missing)}",
        NextStep(f"create each missing topic, or {LET_CONNECT_CREATE}"),
        explanation=(f"{condition} Connect's producer will wait forever, which blocks all later changes",),
        evidence={"missing_topics": missing},
        stalled=facts.unacknowledged_seconds,
        details=wal_figures(facts),
    )


def _snapshot_unsent(facts: Facts) -> Problem | None:
    """Report a snapshot that has produced no records although the captured tables have rows.

    The caller must have checked that the snapshot has finished or has been running for a while. Kafka Connect
    lists a topic as soon as Kafka has acknowledged a record for it (KIP-558), so this rule needs no access to
    Kafka.
    """
    connect = facts.connect
    if connect is None or not facts.past:
        return None
    if connect.used_topics != () or not connect.offset_known or connect.offset_lsn is not None:
        return None
    if facts.unreachable("kafka") is not None or facts.records_arrive:
        return None

    view = View(connect.config or {})
    is_partial = any(key.startswith(("snapshot.include.", "snapshot.select.")) for key in view.config)
    if is_partial or view.get("snapshot.mode", "initial") not in ("initial", "when_needed", "always"):
        return None

    unsent = _tables_that_must_have_records(facts, view)
    if not unsent:
        return None

    # The topics of an outbox depend on its rows, so it is not known which of them Kafka should have.
    are_topics_seen = facts.kafka is not None and facts.names.capture is not Capture.OUTBOX
    reason = _without_outbox(facts)
    step = reason.next_step
    if not are_topics_seen and not view.creates_topics:
        advice = f"unless the brokers create topics on demand, {LET_CONNECT_CREATE}. Otherwise, {step.advice}"
        step = NextStep(advice)
    return Problem(
        f"the connector has written no records, although there are rows in {some_of(unsent)}",
        step,
        explanation=reason.sentences,
        stalled=facts.unacknowledged_seconds,
        details=wal_figures(facts),
    )


def _tables_that_must_have_records(facts: Facts, view: View) -> list[str]:
    """Return the captured tables that have rows, except those whose rows a filter may exclude."""
    postgres = facts.postgres
    if postgres is None:
        return []

    if facts.names.capture is Capture.OUTBOX:
        # The very first event needs a moment to arrive.
        had_rows = postgres.outbox is not None and postgres.outbox.live > 0 and facts.past[-1].inserted
        has_row_filter = facts.names.shard or (postgres.publication and postgres.publication.row_filter)
        is_filtered = has_row_filter or table_topics(view.config).may_drop
        return [facts.names.table] if had_rows and not is_filtered else []

    with_rows = {oid for oid, statistics in postgres.counts.items() if statistics.live}
    asked = postgres.listing.asked if postgres.listing else ()
    return [table.name for table in asked if not table.is_filtered and with_rows.intersection(table.oids)]


def _why_not_taken(facts: Facts) -> Problem:
    """Explain why an outbox connector's records are not reaching Kafka: a missing topic, or likely causes."""
    missing = facts.kafka.missing_topics if facts.kafka else ()
    if missing:
        return Problem(
            f"Topic {missing[0]} does not exist, and Connect's producer waits for it forever", _CHECK_KAFKA
        )

    reason = (
        "Possible causes: a broker is down, a topic or an ACL is missing, a record is too large, or "
        "PostgreSQL is still decoding a large transaction"
    )
    external = f"The connector may also be paused, or may not match the output of {outboxctl('render')}"
    # Measured on Debezium 3.2: a task that stops while Kafka is down keeps its connection to the slot.
    holder = "Alternatively, a task that was stopped during an outage may still hold the slot"
    return Problem(reason, _CHECK_KAFKA, explanation=(external if facts.names.external else "", holder))


def _without_outbox(facts: Facts) -> Problem:
    in_the_log = (
        "search the worker's log for the WARN and ERROR lines of this connector, which show the topic and "
        'the Kafka error. If the log contains "Failed to close source task", a stopped task still holds '
        f"the slot. In that case, {_RESTART_WORKER}"
    )
    if facts.kafka is None:
        return Problem(
            "Kafka was not checked, so a missing topic or a broker that is down cannot be ruled out",
            NextStep(f"set OUTBOX_KAFKA_BOOTSTRAP to the brokers' address and try again, or {in_the_log}"),
        )
    return Problem(
        "The brokers are responding and the task has not failed, so only the worker's log can show "
        "whether the task is waiting for Kafka or discards the changes",
        NextStep(f"{in_the_log}. If the log shows nothing, {arrivals.CHECK_FILTERS}"),
    )


def sending_heartbeats(facts: Facts) -> bool:
    """Return whether a heartbeat sender is connected to PostgreSQL, and the heartbeat table is published."""
    return bool(facts.postgres and facts.postgres.heartbeat_senders) and not facts.sample.lost_heartbeat_table


@VerdictKind(
    "heartbeat_missing",
    "slot",
    "No heartbeat advances the slot",
    Severity.WARNING,
    precedence=740,
    setups=Setup.CONNECTOR,
    precedence_in={Setup.UNKNOWN: 695},
    effect=Effect.WAL_GROWS,
)
def heartbeat_missing(facts: Facts) -> Problem | None:
    """Report that WAL is piling up because the outbox is idle and no heartbeat advances the slot.

    For a connector without an outbox, the rule applies when the captured tables are idle. A missing or
    unpublished heartbeat table is reported immediately, because no heartbeat can arrive until it is restored.
    The finding becomes critical only if little time is left.
    """
    slot = facts.slot
    if table := facts.sample.lost_heartbeat_table:
        cause = f"table {table} is missing or is not in publication {facts.names.publication}"
        explanation = ("Without this heartbeat table, the slot cannot advance while the outbox is idle",)
        return Problem(cause, SET_UP, stalled=0.0, details=wal_figures(facts), explanation=explanation)

    if slot is None or not slot.active or facts.unconfirmed is None or is_frozen(facts):
        return None
    if not facts.has_piled_up(slot.confirmed_lsn or 0) or _has_just_reconnected(facts):
        return None
    if _rows_waiting(facts) != 0 or sending_heartbeats(facts) or facts.records_arrive:
        return None

    lag, stuck_seconds = facts.flush_lag, facts.thresholds.stuck
    long_enough = facts.confirmed_still >= stuck_seconds or (lag or 0.0) >= stuck_seconds
    # If only other databases write WAL, the slot sends nothing: it has no lag and decodes no transactions.
    sends_nothing = lag is None and facts.decoded_since == 0 and facts.confirmed_still >= stuck_seconds / 3
    if not (long_enough or sends_nothing or _offset_shows_standstill(facts) or _cannot_wait(facts)):
        return None

    if facts.sample.why_no_heartbeat:
        no_heartbeat = f"no heartbeat is sent: {facts.sample.why_no_heartbeat}"
    elif facts.names.heartbeat_sender:
        no_heartbeat = "no heartbeat sender is connected"
    else:
        no_heartbeat = "no heartbeat is arriving"

    quiet = "the outbox is" if facts.names.capture is Capture.OUTBOX else "the captured tables are"
    why, also = f"{quiet} idle and {no_heartbeat}", ""
    outlook = "Other tables or databases keep writing WAL, which the slot retains until the next event"
    if _has_changes_without_progress(facts):
        why, also = "the connector has confirmed none of the latest changes", f"In addition, {no_heartbeat}"
        outlook = "Unless the connector is configured to exclude those changes, check the worker's log"
    if facts.on_standby:
        outlook = "Kafka may also be rejecting all records, which cannot be ruled out on a standby"

    return Problem(
        f"slot {slot.name} is not advancing, because {why}",
        _heartbeat_step(facts),
        explanation=(also, outlook),
        evidence={"still_seconds": facts.confirmed_still, "flush_lag": lag, "heartbeat_senders": 0},
        stalled=0.0,
        details=wal_figures(facts),
    )


def _has_just_reconnected(facts: Facts) -> bool:
    """Return whether the connector reconnected too recently to have delivered its backlog.

    This is assumed if the slot was inactive or held by another process within the last third of
    `thresholds.stuck`.
    """
    lately = facts.sample.at - facts.thresholds.stuck / 3
    return any(point.pid != facts.present.pid for point in facts.past if point.at >= lately and point.wal)


def _has_changes_without_progress(facts: Facts) -> bool:
    """Return whether any rows were recently inserted, updated or deleted while the slot was stalled."""
    seconds_since_change = unchanged_seconds(facts.points, lambda point: point.inserted)
    # The statistics lag, so a change counted just after the slot's last advance may precede it.
    return seconds_since_change < min(facts.thresholds.stuck, facts.confirmed_still - LONGEST_DELAY_SECONDS)


def _offset_shows_standstill(facts: Facts) -> bool:
    """Return whether the stored offset's age reveals a stall, even if the history is too short to show it.

    This applies only to a connector that has no outbox and, according to `doctor`, no heartbeat. The
    connector must have read all WAL. There must be at least two samples, all with the same confirmed position
    and change count.
    """
    postgres, connect = facts.postgres, facts.connect
    if postgres is None or postgres.no_heartbeat is None or connect is None or connect.offset_at is None:
        return False
    if not facts.past or len({(point.confirmed, point.expected) for point in facts.points}) > 1:
        return False
    return _has_read_all(facts) and postgres.server.clock - connect.offset_at >= facts.thresholds.stuck


def _cannot_wait(facts: Facts) -> bool:
    """Return whether to report a stalled slot early, because its WAL is already approaching the limit.

    This applies only if the slot has never been seen to advance. Without an early report, `time_running_out`
    would fire instead and blame the connector.
    """
    has_advanced = len({point.confirmed for point in facts.points}) > 1
    return not has_advanced and _has_read_all(facts) and time_running_out_severity(facts) is not Severity.OK


def _has_read_all(facts: Facts) -> bool:
    sent = facts.sender.sent_lsn if facts.sender else None
    return sent is None or (facts.present.wal or 0) - sent < facts.thresholds.quiet_bytes


def _heartbeat_step(facts: Facts) -> NextStep:
    """Return the next step of `heartbeat_missing`, which depends on who should send the heartbeats."""
    if facts.postgres is not None and facts.postgres.no_heartbeat is not None:
        return facts.postgres.no_heartbeat.next_step
    if facts.on_standby:
        return missing_heartbeat.ON_STANDBY
    if facts.names.heartbeat_sender and not facts.sample.why_no_heartbeat:
        return NextStep(
            "keep the watch running as a service, because it sends the heartbeats", (outboxctl("watch"),)
        )
    if facts.sample.why_no_heartbeat and not facts.sample.why_foreign:
        return SET_UP
    if facts.names.heartbeat_sender:
        advice = "the connector is not set up for heartbeats yet. Review the plan, then apply it"
        return NextStep(advice, (outboxctl("plan"),))
    return _without_heartbeat_sender(facts)


def _without_heartbeat_sender(facts: Facts) -> NextStep:
    """Return the next step for a connector that gets no heartbeats from the watch."""
    view, target = View((facts.connect.config if facts.connect else None) or {}), facts.names.target
    if view.heartbeats and view.get("heartbeat.action.query"):
        return NextStep(
            "the connector's heartbeat.action.query has no effect. The query must write to a table of "
            f"publication {facts.names.publication}, and its errors appear only in the worker's log"
        )

    if any(map(view.is_outbox_heartbeat, view.heartbeat_tables)):
        return NextStep(
            sentence(
                "run {} as a service, with this connector's definition file and with "
                "watch.heartbeat_interval set. The watch sends the heartbeats",
                outboxctl("watch"),
            )
        )

    if target.has_file or target.capture is not Capture.OUTBOX:
        return NextStep(
            "configure the connector with the heartbeat query printed by the doctor command",
            (outboxctl("doctor"),),
        )

    file, _ = target.adoption()
    advice = sentence(
        "use the adopt command to write a definition file with a heartbeat table. No server is changed. "
        "Review the file and run {}. Then keep {} running as a service, because it sends the heartbeats",
        outboxctl("apply").with_options(("-f", file)),
        outboxctl("watch").with_options(("-f", file)),
    )
    return NextStep(advice, (ADOPT,))


@VerdictKind(
    "catching_up",
    "slot",
    "The connector is catching up",
    Severity.OK,
    precedence=1060,
    setups=Setup.CONNECTOR,
)
def catching_up(facts: Facts) -> Problem | None:
    """Report a backlog of WAL in an active slot. It is a warning only if it keeps growing.

    A much smaller backlog is reported if the connector is known to be behind, or if the slot was inactive or
    a server was unreachable within the last two minutes.
    """
    slot = facts.slot
    if slot is None or not slot.active or facts.undelivered is None:
        return None

    backlog = f"{size(facts.undelivered)} of WAL"
    evidence = {"drain_rate": facts.drain_rate, "wal_rate": facts.wal_rate}
    if facts.falls_behind:
        cause = f"the connector is falling behind, with a backlog of {backlog}"
        explanation = ("The backlog is growing, because changes are written faster than they are delivered",)
        return Problem(cause, SPEED_UP, evidence, Severity.WARNING, explanation=explanation)

    recent = (point for point in facts.past if facts.sample.at - point.at < 120)
    came_back = any(point.pid is None or point.unreachable for point in recent)
    least_bytes = 64 * 1024 if came_back or _is_behind(facts) else facts.thresholds.quiet_bytes
    if facts.undelivered < least_bytes or (not came_back and _keeps_up(facts)):
        return None

    cause = f"the connector is working through a backlog of {backlog}"
    doubt = ""
    if facts.eta is not None:
        cause += f" and should finish in {duration(facts.eta)}"
    elif facts.drain_rate or _is_behind(facts):
        doubt = "It is not known when it will finish"
    else:
        cause = f"the connector has not confirmed {backlog} yet"
        doubt = "This is either a backlog, or WAL that will be confirmed at a later offset flush"
    return Problem(cause, evidence=evidence, explanation=(doubt,))


def _is_behind(facts: Facts) -> bool:
    """Return whether there is evidence of a backlog, rather than of WAL that waits for an offset flush."""
    if not facts.records_arrive:
        return (facts.unread or 0) >= facts.thresholds.quiet_bytes

    # More rows await their records than were written recently, so some have waited for longer.
    lately = facts.sample.at - facts.thresholds.stuck / 3
    counted = [point.expected for point in facts.past if point.at <= lately and point.expected is not None]
    due = sum(entry.tally.rows - entry.tally.records for entry in facts.arrivals.tables if entry.tally.due)
    if counted and due > (facts.present.expected or 0) - counted[-1]:
        return True

    left_over = catch_up.left_over_bytes(facts.points, facts.thresholds)
    return max(facts.unread or 0, left_over) >= catch_up.SMALL_BACKLOG_BYTES


def _keeps_up(facts: Facts) -> bool:
    """Return whether the connector is up to date and is only waiting for the next offset flush."""
    if not _has_read_all(facts):
        return False

    status = facts.sample.reconciliation
    if status is not None and status.covers_every_event:
        return delivery.is_current(facts)

    # The statistics know nothing about changes from before the first sample.
    is_uncounted = catch_up.uncounted_bytes(facts.points) >= facts.thresholds.quiet_bytes
    if _is_behind(facts) or (is_uncounted and facts.unread is None):
        return False
    tables = facts.arrivals.tables
    return bool(tables) and not any(entry.awaited_at or entry.tally.due for entry in tables)
