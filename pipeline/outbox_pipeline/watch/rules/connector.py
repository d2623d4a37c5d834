"""Rules that detect a failed, stopped or hung connector, or another process that uses its slot.

If a `Problem` sets `stalled`, a warning becomes critical after `thresholds.stalled_critical` seconds, or
when the slot will soon be lost or the disk will soon be full. `facts.connect` is None if Kafka Connect was
not queried or did not respond.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from math import ceil

from outbox_connectors.definition import Capture
from outbox_connectors.findings import Detail, Finding, NextStep, Problem, Severity
from outbox_connectors.shared.text.formatting import duration, size
from outbox_connectors.shared.text.shell import Command, outboxctl
from outbox_pipeline.database_checks import connector_privileges
from outbox_pipeline.servers.postgres.catalog import Sender
from outbox_pipeline.servers.postgres.positions import HolderKind, PositionCode
from outbox_pipeline.servers.postgres.providers import OWN_SERVER
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.watch.estimates.facts import Facts, unchanged_seconds
from outbox_pipeline.watch.estimates.replies import silence_of
from outbox_pipeline.watch.past.points import restarts_of, snapshot_restart_times, snapshot_restarts_of
from outbox_pipeline.watch.rules import (
    NO_TASK,
    UNREAD,
    Effect,
    Setup,
    VerdictKind,
    failure_causes,
    task_failures,
)
from outbox_pipeline.watch.rules.figures import wal_figures
from outbox_pipeline.watch.rules.next_steps import change_setting, look_at_connector
from outbox_pipeline.watch.rules.privileges import missing_privilege
from outbox_pipeline.watch.rules.slot_and_offset import holder, position, task_runs
from outbox_pipeline.watch.sources.sample import ConnectSample, PostgresSample

RESUME = NextStep(
    "resume the connector, unless somebody is still working on it", (outboxctl("connectors resume"),)
)
_END_SILENT_SENDER = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_replication "
    "WHERE pid = {} AND reply_time <= to_timestamp({})"
)
_DOWN_ELSEWHERE = Problem(
    "the reason is visible only in the service that runs the connector",
    NextStep(
        "start the connector in that service, or check the connector's log. If the log reports that the "
        "offset is 'no longer available', or that a row causes a failure, see "
        "docs/how-to/deploy/managed-connect.md"
    ),
)


def down_seconds(facts: Facts) -> float:
    """Return a lower bound on how many seconds the slot has been inactive, or 0 if it is active."""
    if facts.slot is None or facts.slot.active:
        return 0.0

    # unchanged_seconds skips None, so 0 stands for a slot that was seen without a reader.
    observed_seconds = unchanged_seconds(
        facts.points, lambda point: 0 if point.pid is None and point.confirmed is not None else point.pid
    )
    # A slot that has advanced between two samples had a reader, even if neither sample saw one.
    observed_seconds = min(observed_seconds, unchanged_seconds(facts.points, lambda point: point.confirmed))
    return max(observed_seconds, facts.slot.inactive_seconds or 0.0)


@VerdictKind(
    "slot_taken",
    "slot",
    "Another process holds the slot",
    Severity.CRITICAL,
    precedence=320,  # before the offset: nothing can be recovered while another process holds the slot
    setups=Setup.CONNECTOR,
    effect=Effect.STANDSTILL,
    explains=NO_TASK,
)
def slot_taken(facts: Facts) -> Problem | None:
    """Report that another connector is configured with this slot, or that an unknown process is reading it.

    An unidentified Debezium reader causes only a warning. If our connector has a running task, there is no
    finding, and `unknown_holder` adds a note instead.
    """
    sender, slot, names = facts.sender, facts.slot, facts.names
    if facts.connect is not None and facts.connect.rivals and facts.connect.state != "STOPPED":
        return _shared_slot(facts, facts.connect.rivals)

    finding = position(facts, PositionCode.SLOT_TAKEN)
    if slot is None or sender is None or finding is None:
        return None
    if (sender.application or "").startswith("outboxctl") and facts.session_seconds < facts.thresholds.stuck:
        return None  # it decodes or advances the slot for a moment

    if finding.severity is Severity.CRITICAL:
        effect = (
            "The connector cannot use the slot, and any events consumed by that process never reach Kafka"
        )
    else:
        effect = f"Could not verify that this process belongs to connector {names.connector}"
    return Problem(
        f"slot {slot.name} is held by {sender}",
        finding.next_step,
        evidence={
            "pid": sender.pid,
            "user": sender.user,
            "application": sender.application,
            "client": sender.client,
            "whose": holder(facts).value,
        },
        severity=finding.severity,
        explanation=(effect,),
    )


def _shared_slot(facts: Facts, rivals: tuple[str, ...]) -> Problem:
    """Report that the connectors in `rivals` are configured to read the same slot as ours."""
    return Problem(
        f"connector {facts.names.connector} shares slot {facts.names.slot} with {', '.join(rivals)}",
        NextStep(
            "delete the newer connector, or register it again under a new name with a separate slot.name. "
            "A connector that has missed changes needs a new snapshot"
        ),
        evidence={"connectors": list(rivals)},
        explanation=(
            "Only one connector can read a slot at a time, so each misses the changes that the other "
            "consumes",
        ),
    )


def tolerated_errors(facts: Facts) -> str | None:
    """Return a note for the user if a connector without an outbox is set to skip failed records."""
    config = (facts.connect.config if facts.connect else None) or {}
    if facts.names.capture is Capture.OUTBOX or config.get("errors.tolerance", "").strip().lower() != "all":
        return None
    return (
        "with errors.tolerance=all, records that cannot be converted or sent are dropped silently, and the "
        "connector stays RUNNING. Set errors.tolerance=none to prevent this"
    )


def why_it_cannot_start(facts: Facts) -> Problem | None:
    """Explain why the connector cannot start, or return None.

    The possible reasons are a missing privilege and a lack of WAL senders. Privileges are checked only for a
    connector without an outbox, and only while its slot is inactive.
    """
    if facts.postgres is None or facts.postgres.server.free_wal_senders != 0:
        return missing_privilege(facts) if task_runs(facts.connect) else None
    reason = "all replication connections that max_wal_senders allows are in use"
    commands: list[Command] = [psql("SELECT * FROM pg_stat_replication")]
    if facts.connect is not None and facts.connect.state not in (None, "PAUSED", "STOPPED"):
        # A task that is still starting may not be listed yet, and will have failed when the step is followed.
        commands.append(task_failures.RESTART)
    return Problem(reason, NextStep(task_failures.FREE_A_WAL_SENDER, tuple(commands)))


def _why_it_restarts(facts: Facts) -> Problem | None:
    """Explain a task that keeps restarting because of a time-out, its heartbeat table or its publication."""
    postgres, publication = facts.postgres, facts.names.publication
    if postgres is None or facts.connect is None or facts.connect.state != "RUNNING":
        return None
    if finding := postgres.missing_heartbeat_table:
        return finding
    if timeouts := snapshot_timeouts(facts):
        return timeouts.introduced("the snapshot was interrupted, and ")
    if not postgres.may_predate_publication or postgres.server.major >= 18:
        return None

    return Problem(
        f"either the slot holds changes from before publication {publication} was created, or the connector "
        "is not connected for another reason",
        look_at_connector(
            "check the worker's log. If it reports that the publication does not exist, rerun the status "
            "command as a role with REPLICATION to confirm the cause and get repair instructions. If your "
            "role already has REPLICATION, the slot was too large to check; see the publication_missing "
            "runbook"
        ),
    )


def unknown_holder(facts: Facts) -> str | None:
    """Return a note for the user if the slot is read by an unidentified Debezium connector."""
    sender = facts.sender
    if sender is None or facts.is_copy or not sender.debezium or holder(facts) is not HolderKind.UNKNOWN:
        return None
    if not task_runs(facts.connect):
        return None  # a finding reports it
    return (
        f"slot {facts.names.slot} is read by {sender}. Could not verify that this process belongs to "
        f"connector {facts.names.connector}. To find out, compare the user of the process with the "
        "connector's database.user"
    )


@VerdictKind(
    "task_failed",
    "connector",
    "The connector has failed",
    Severity.CRITICAL,
    precedence=460,
    setups=Setup.CONNECTOR,
    effect=Effect.STANDSTILL,
    explains=UNREAD,
)
def task_failed(facts: Facts) -> Problem | None:
    """Report that the connector or a task is FAILED."""
    connect, names = facts.connect, facts.names
    if connect is None:
        return None
    failed_tasks = [task for task in connect.tasks if task.state == "FAILED"]
    if not failed_tasks and connect.state != "FAILED":
        return None

    if failed_tasks:
        what = f"task {failed_tasks[0].id} of connector {names.connector} has failed"
        trace, exceptions = failed_tasks[0].trace_line, failed_tasks[0].exceptions
    else:
        what = f"connector {names.connector} has failed"
        trace, exceptions = connect.trace_line, connect.exceptions

    failure = _explained(facts, exceptions or (trace,))
    if failure.evidence["failure"] in failure_causes.TOO_LARGE:
        what = f"connector {names.connector} fails at every start"
        what += " because a logical message or a row is too large"
    return Problem(
        what,
        failure.next_step,
        evidence={
            "connector_state": connect.state,
            "tasks": [task.state for task in connect.tasks],
            **failure.evidence,
        },
        reason=failure.sentences[0],
        explanation=failure.explanation,
        details=(Detail("error", trace or "Kafka Connect did not report a reason"), *wal_figures(facts)),
    )


def _explained(facts: Facts, exceptions: tuple[str, ...]) -> Problem:
    """Explain the exceptions of a failed connector or task."""
    existing_topics = set(facts.kafka.totals()) if facts.kafka else set()
    publication = facts.postgres.publication if facts.postgres else None
    return task_failures.explain(
        exceptions,
        task_failures.FailureContext(
            names=facts.names,
            column_list=bool(publication and publication.column_list),
            config=facts.connect.config if facts.connect else None,
            foreign=bool(facts.sample.why_foreign),
            unlisted_topics=tuple(sorted(existing_topics - set(facts.names.topics))),
            missing_privilege=missing_privilege(facts),
            provider=facts.postgres.server.provider if facts.postgres else OWN_SERVER,
        ),
    )


@VerdictKind(
    "connector_stopped",
    "connector",
    "The connector is paused or stopped",
    Severity.WARNING,
    precedence=480,
    setups=Setup.CONNECTOR,
    effect=Effect.STANDSTILL,
    hides=UNREAD | {"kafka_not_acking", "catching_up"},
)
def connector_stopped(facts: Facts) -> Problem | None:
    """Report a stopped or paused connector. A pause becomes critical only if little time is left."""
    connect = facts.connect
    if connect is None or connect.state not in ("STOPPED", "PAUSED"):
        return None

    words, stalled = "is paused (but still holds its slot)", 0.0
    if connect.state == "STOPPED":
        words, stalled = "is stopped", max(down_seconds(facts), facts.unacknowledged_seconds)
    return Problem(
        f"connector {facts.names.connector} {words}, so nothing is delivered",
        RESUME,
        evidence={"connector_state": connect.state, "worker": connect.worker},
        stalled=stalled,
        details=wal_figures(facts),
    )


@VerdictKind(
    "connector_frozen",
    "connector",
    "The connector has stopped responding",
    Severity.WARNING,
    precedence=520,
    setups=Setup.ANY_SLOT,
    effect=Effect.STANDSTILL,
    explains=UNREAD | {"connect_unreachable"},
)
def connector_frozen(facts: Facts) -> Problem | None:
    """Report a reader that holds the slot, but has sent PostgreSQL no status update for too long."""
    slot, sender, postgres = facts.slot, facts.sender, facts.postgres
    if slot is None or sender is None or postgres is None or sender.reply_at is None:
        return None

    silent_seconds = silence_of(facts.points, postgres.server).seconds
    if silent_seconds <= _longest_silence(facts, postgres):
        return None

    timeout = postgres.server.settings.wal_sender_timeout
    ending = (
        f"PostgreSQL will close the connection after wal_sender_timeout ({duration(timeout)})"
        if timeout
        else ""
    )
    return Problem(
        f"the reader of slot {slot.name} (process {sender.pid}, {sender.application or 'unknown'}, from "
        f"{sender.client or 'this host'}) has not responded for {duration(silent_seconds)}",
        _release_frozen(facts, sender),
        evidence={
            "reply_seconds": silent_seconds,
            "wait_event": sender.wait_event,
            "flush_lag": sender.flush_lag,
        },
        stalled=silent_seconds,
        details=wal_figures(facts),
        explanation=("Either the reader is hung or the network is down", ending),
    )


def _release_frozen(facts: Facts, sender: Sender) -> NextStep:
    """Return the next step for a reader that has stopped responding.

    If there is no outbox and Kafka Connect still responds, the step terminates the reader's session, so that
    another worker can take over the slot. Otherwise it only shows the connector's status.
    """
    if facts.connect is None or facts.names.capture is Capture.OUTBOX or sender.reply_at is None:
        return look_at_connector(
            "restart the worker if Kafka Connect is also unresponsive. Otherwise, check the network"
        )
    # The WHERE clause spares a reader that has responded in the meantime.
    end = _END_SILENT_SENDER.format(sender.pid, ceil(sender.reply_at))
    return NextStep(
        "Kafka Connect still responds, so a single worker is hung or unreachable and has kept the slot "
        f"after a rebalance. Stop the worker on {sender.client or 'this host'}, then terminate its database "
        "session so that the task can start",
        (psql(end),),
    )


def is_frozen(facts: Facts) -> bool:
    """Return whether the connector has stopped sending status updates to PostgreSQL."""
    return connector_frozen(facts) is not None


def _longest_silence(facts: Facts, postgres: PostgresSample) -> float:
    """Return the longest acceptable time between a reader's status updates.

    PostgreSQL requests a reply after half of wal_sender_timeout.
    """
    return max(facts.thresholds.frozen, postgres.server.settings.wal_sender_timeout / 2)


def may_be_frozen(facts: Facts) -> bool:
    """Return whether the reader appears to be frozen, but a slow clock has not been ruled out yet."""
    if facts.postgres is None:
        return False
    silence = silence_of(facts.points, facts.postgres.server)
    return silence.seconds <= _longest_silence(facts, facts.postgres) < silence.dated


@VerdictKind(
    "decode_loop",
    "slot",
    "The same WAL is being decoded repeatedly",
    Severity.WARNING,
    precedence=540,
    setups=Setup.ANY_SLOT,
    effect=Effect.STANDSTILL,
    explains=UNREAD | {"connector_flapping"},
)
def decode_loop(facts: Facts) -> Problem | None:
    """Report a transaction that is decoded again and again because the connection keeps dropping midway.

    On every attempt, PostgreSQL spills the transaction to disk, which raises the spill counters in
    pg_stat_replication_slots (measured on PostgreSQL 14 and 18). The rule therefore looks for counters that
    grow across several connections while the slot's confirmed position stays the same.
    """
    slot = facts.slot
    if facts.postgres is None or slot is None or slot.lost or slot.confirmed_lsn is None:
        return None

    points = [
        point
        for point in facts.points
        if point.spill_bytes is not None and point.confirmed == slot.confirmed_lsn
    ]
    rounds = 0
    for before, after in pairwise(points):
        grew = (after.spill_bytes or 0) > (before.spill_bytes or 0)
        if grew and (after.pid is None or after.pid != before.pid):
            rounds += 1
    if rounds < 2:
        return None

    spilled = (points[-1].spill_bytes or 0) - (points[0].spill_bytes or 0)
    stalled = facts.sample.at - points[0].at
    return Problem(
        f"slot {slot.name} is decoding the same WAL repeatedly without advancing",
        change_setting(
            facts.postgres.server,
            "wal_sender_timeout",
            "10min",
            "raise wal_sender_timeout to allow more time for decoding. Also raise "
            "logical_decoding_work_mem, and find the large transaction that is being decoded",
        ),
        evidence={"rounds": rounds, "spilled_bytes": spilled, "spill_bytes": slot.spill_bytes},
        stalled=stalled,
        details=wal_figures(facts),
        explanation=(
            f"It has spilled {size(spilled)} to disk in {rounds} attempts within {duration(stalled)}",
        ),
    )


@VerdictKind(
    "connector_flapping",
    "connector",
    "The connector keeps reconnecting",
    Severity.WARNING,
    precedence=560,
    setups=Setup.ANY_SLOT,
    effect=Effect.STANDSTILL,
    explains=UNREAD,
)
def connector_flapping(facts: Facts) -> Problem | None:
    """Report a reader that has reconnected to the slot `thresholds.flapping` times within ten minutes.

    Otherwise, report a snapshot that keeps starting over.
    """
    slot = facts.slot
    if slot is None or slot.lost or facts.is_copy:
        return None
    restarts = restarts_of(facts.points, facts.thresholds.flapping)
    if restarts is None:
        return _snapshot_repeats(facts)

    # An idle connector confirms nothing even if it works, for example between several updates.
    has_work = facts.waiting.written or facts.heartbeat_sender_seconds or facts.records_arrive
    stalled = facts.confirmed_still if facts.offset_still is None else facts.offset_still

    progress = "and has confirmed nothing in that time"
    if facts.confirmed_still < restarts.seconds:
        progress = "but makes progress between reconnections"
    why = _why_it_restarts(facts) or Problem(
        "the reader keeps failing or being stopped",
        look_at_connector(
            "check the worker's log and the PostgreSQL log to find out why the sessions are closed"
        ),
    )
    return Problem(
        f"the reader of slot {slot.name} has reconnected {restarts.sessions} times within "
        f"{duration(restarts.seconds)}, {progress}",
        why.next_step,
        evidence={"sessions": restarts.sessions, "seconds": restarts.seconds},
        stalled=min(stalled, restarts.seconds) if has_work else 0.0,
        details=wal_figures(facts),
        explanation=why.sentences,
    )


def _snapshot_repeats(facts: Facts) -> Problem | None:
    """Report a snapshot that has started over twice, or once if a time-out may have interrupted it."""
    restarts, timeouts = snapshot_restarts_of(facts.points), snapshot_timeouts(facts)
    if restarts is None and not (timeouts and snapshot_restart_times(facts.points)):
        return None

    how_often = f" {restarts.sessions} times within {duration(restarts.seconds)}" if restarts else ""
    possible = timeouts and timeouts.introduced("A possible cause is that ")
    step = look_at_connector(
        "check the worker's log and the PostgreSQL log to find out what interrupts the snapshot"
    )
    return Problem(
        f"the snapshot of connector {facts.names.connector} has started again{how_often}, and has not "
        "finished",
        timeouts.next_step if timeouts else step,
        explanation=("Each attempt sends the same rows", *(possible.sentences if possible else ())),
        evidence={"sessions": restarts.sessions, "seconds": restarts.seconds} if restarts else {},
        stalled=restarts.seconds if restarts else 0.0,
        details=wal_figures(facts),
    )


def snapshot_timeouts(facts: Facts) -> Finding | None:
    """Report the time-outs of the connector's role that may interrupt a snapshot that has started."""
    has_started = facts.present.snapshot_offset is not None or facts.sample.snapshot_session is not None
    return _timeouts_before_streaming(facts) if has_started else None


def _timeouts_before_streaming(facts: Facts) -> Finding | None:
    role = facts.postgres.connector_role if facts.postgres else None
    if role is None or facts.present.pid is not None or not task_runs(facts.connect):
        return None
    long_enough = max(connector_privileges.SHORT_TIMEOUT_SECONDS, down_seconds(facts))
    return connector_privileges.snapshot_timeouts(role, long_enough)


@VerdictKind(
    "connect_unreachable",
    "connector",
    "Kafka Connect cannot be reached",
    Severity.WARNING,
    precedence=620,
    setups=Setup.CONNECTOR,
    effect=Effect.STANDSTILL,
    explains=UNREAD,
)
def connect_unreachable(facts: Facts) -> Problem | None:
    """Report that Kafka Connect denies access or does not respond.

    A single failed sample is not always enough; see `Facts.unreachable`.
    """
    unreachable = facts.unreachable("connect")
    if unreachable is None:
        return None

    seconds_down = down_seconds(facts)
    slot_active = facts.slot is not None and facts.slot.active
    if facts.slot is None:
        effect = "the connector's state is unknown"
    elif slot_active:
        effect = "the slot is still in use, but Connect cannot be queried"
    else:
        effect = "nothing is reading the slot, so no events are delivered"

    return Problem(
        effect,
        NextStep(unreachable.remedy or "start the Connect worker"),
        reason=unreachable.reason,
        evidence={"slot_active": slot_active, "down_seconds": seconds_down},
        stalled=seconds_down,
        details=() if slot_active else wal_figures(facts),
    )


@VerdictKind(
    "connector_down",
    "connector",
    "Nothing is reading the slot",
    Severity.WARNING,
    precedence=640,
    setups=Setup.CONNECTOR,
    effect=Effect.STANDSTILL,
)
def connector_down(facts: Facts) -> Problem | None:
    """Report an inactive slot, or an active slot whose connector is RUNNING but has no task.

    An inactive slot is normal during a snapshot, and for a standby's copy of the slot. A lost slot is
    reported by a separate verdict.
    """
    slot, connect = facts.slot, facts.connect
    if slot is None or facts.is_copy or facts.sample.snapshot_session:
        return None

    is_held = slot.active and slot.confirmed_lsn is not None  # otherwise it is still being created
    if is_held and connect is not None and connect.state == "RUNNING" and not connect.tasks:
        return Problem(
            f"connector {facts.names.connector} is RUNNING, but has no task",
            look_at_connector(
                "unless the connector is still starting, check the worker's log for the reason"
            ),
            details=wal_figures(facts),
            explanation=(f"However, slot {slot.name} is held by {slot.sender}",),
        )

    if not slot.unread:
        return None

    seconds_down = down_seconds(facts)
    why = _DOWN_ELSEWHERE if facts.names.external else _why_down(connect, facts.names.connector)
    has_no_offset = connect is not None and connect.offset_known and connect.offset_lsn is None
    if has_no_offset and (timeouts := _timeouts_before_streaming(facts)):  # they can end it before any row
        why = why.explained(*timeouts.introduced("One possible cause is that ").sentences)
        advice = f"check the worker's log. If it shows a time-out, then {timeouts.next_step.advice}"
        why = replace(why, next_step=NextStep(advice, timeouts.next_step.commands))
    why = why_it_cannot_start(facts) or _why_it_restarts(facts) or why
    for_how_long = f" for {duration(seconds_down)}" if seconds_down >= 1 else ""
    return Problem(
        f"slot {slot.name} has been inactive{for_how_long}",
        why.next_step,
        reason=why.sentences[0],
        explanation=why.explanation,
        evidence={
            "down_seconds": seconds_down,
            "sessions_seen": len({point.pid for point in facts.past if point.pid is not None}),
        },
        stalled=seconds_down,
        details=wal_figures(facts),
    )


def _why_down(connect: ConnectSample | None, name: str) -> Problem:
    """Explain an inactive slot from the status of the connector `name`, and suggest a next step."""
    if connect is None:
        return Problem(
            "the reason is unknown, because the connector's status could not be read from Kafka Connect",
            look_at_connector("check that the Connect worker is running"),
        )
    if connect.state is None:
        return Problem(
            f"there is no connector {name} on Kafka Connect",
            NextStep(
                "if a secret was stored only in Kafka Connect (connect.preserve), replace it with a "
                "reference in the definition file. Then register the connector",
                (outboxctl("connectors register"),),
            ),
        )

    task_states = ", ".join(task.state for task in connect.tasks)
    tasks = f"task {task_states}" if connect.tasks else "no task"
    return Problem(
        f"connector {name} is {connect.state} ({tasks}), but it is not connected to PostgreSQL",
        look_at_connector(
            "check the worker's log, because the connector's status does not show the reason. A syntax error "
            "at IDENTIFY_SYSTEM means that the connector needs the server's direct address, not a pooler's"
        ),
    )
