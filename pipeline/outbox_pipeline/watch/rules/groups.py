"""Rules about consumer groups. Like Burrow, they evaluate committed offsets over time, not just the lag.

`GroupFacts.stuck` is the partition that has been blocked on one unread record for the longest time, which may
be as short as two samples. `GroupFacts.still_seconds` is how long the group has had unread records without
advancing in any partition.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from outbox_connectors.findings import NextStep, Problem, Severity
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.formatting import count, duration
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import Command, outboxctl, sentence
from outbox_pipeline.servers.postgres.inboxes import ConsumerDeadLetters
from outbox_pipeline.servers.state.gap_table import ExpiredRecords
from outbox_pipeline.servers.state.scope import write_off_command
from outbox_pipeline.watch.estimates.facts import Facts, GroupFacts, StuckPartition
from outbox_pipeline.watch.rules import Setup, VerdictKind
from outbox_pipeline.watch.rules.slot_and_offset import open_gaps
from outbox_pipeline.watch.sources.sample import DEAD_LETTERS_COUNTED

GONE = frozenset({"EMPTY", "DEAD", "UNKNOWN"})  # the states of a group without a running consumer


@VerdictKind(
    "records_expired",
    "group",
    "Records expired before a consumer group read them",
    Severity.CRITICAL,
    precedence=760,
    setups=Setup.OUTBOX | Setup.RELAY,
)
def records_expired(facts: Facts) -> Problem | None:
    """Report the open gaps for records that Kafka removed before a watched group had read them."""
    watched_by_scope = {}
    for gap in open_gaps(facts):
        expired = ExpiredRecords.of(gap)
        if expired and expired.group in facts.names.groups:
            watched_by_scope[gap.scope] = expired
    watched = list(watched_by_scope.values())
    if not watched:
        return None

    worst = max(watched, key=lambda loss: loss.records)
    other_records = sum(loss.records for loss in watched) - worst.records
    cause = worst.gap().cause
    if other_records:
        cause += f" (and {other_records:,} more, see --json)"

    replays = dict.fromkeys(_replay_command(loss) for loss in watched if loss.aggregate_type or loss.until)
    losses = [{"group": loss.group, "topic": loss.topic, "records": loss.records} for loss in watched]
    return Problem(
        cause,
        NextStep(
            "republish the events that are still in the outbox. Every consumer group will receive them, "
            "after any newer events. Then accept the loss of the pruned events, unless you can restore "
            'them. If a consumer has stopped at the deleted offsets, set expired="continue" to let it '
            "resume",
            (*replays, write_off_command(watched_by_scope, "loss accepted")),
        ),
        evidence={"expired": losses},
    )


def _replay_command(expired: ExpiredRecords) -> Command:
    options = []
    if expired.aggregate_type:
        options += ["--aggregate-type", expired.aggregate_type]
    if expired.until:
        options += ["--until", f"{datetime.fromtimestamp(expired.until, UTC):%Y-%m-%dT%H:%M:%SZ}"]
    return outboxctl("replay {} --reason {}", options, "expired unread")


@VerdictKind(
    "group_stopped",
    "group",
    "A consumer group is not consuming",
    Severity.WARNING,
    precedence=780,
    setups=Setup.OUTBOX | Setup.RELAY,
)
def group_stopped(facts: Facts) -> Problem | None:
    """Report a consumer group that has no running consumer or has stopped committing offsets.

    If several groups have stopped, one is chosen by severity and then by the largest lag.
    """
    stopped = [group for group in facts.groups if _why_stopped(facts, group)]
    if not stopped:
        return _topic_without_member(facts)

    group = max(stopped, key=lambda group: (_is_critical(facts, group), group.lag))
    problem = _why_stopped(facts, group)
    is_running = group.group.members > 0 and group.group.state.upper() not in GONE
    age = f", and the oldest is {duration(group.lag_seconds)} old" if group.lag_seconds else ""
    if not group.group.members:
        step = NextStep(
            "start the consumer. If it exited unexpectedly, check its log for the reason. If it runs on a "
            "schedule, remove it from watch.groups"
        )
    elif group.stuck is not None:
        step = _look_at_record(facts, group.stuck)
    else:
        step = NextStep("check the consumer's log to find out which event it is stuck on")
    return Problem(
        f"consumer group {group.group.name} {problem}",
        step,
        evidence={
            "lag": group.lag,
            "state": group.group.state,
            "members": group.group.members,
            "still_seconds": group.still_seconds,
        },
        severity=Severity.CRITICAL if _is_critical(facts, group) else Severity.WARNING,
        explanation=(
            f"It is stuck at {_place(group.stuck)}" if group.stuck and is_running else "",
            f"It has {count(group.lag, 'unread record')}{age}",
        ),
    )


def _topic_without_member(facts: Facts) -> Problem | None:
    """Warn if a running group has unread records in a topic that none of its members reads.

    This never becomes critical, because Kafka cannot show whether the topic's worker has died or the group
    has unsubscribed on purpose.
    """
    affected = [group for group in facts.groups if group.unassigned]
    if not affected:
        return None

    worst = max(affected, key=lambda group: sum(group.unassigned.values()))
    group, topics = worst.group, sorted(worst.unassigned)
    cause = (
        f"no member of consumer group {group.name} reads {some_of(topics)}, where the group has "
        f"{count(sum(worst.unassigned.values()), 'unread record')}"
    )
    reasons = (
        "Either the worker for that topic has stopped, or the group has unsubscribed from the topic on "
        "purpose",
    )
    restart = "if the group should read the topic, restart its worker"
    evidence = {"lag": worst.lag, "members": group.members, "topics": topics}
    if not group.committed:
        advice = f"{restart} and check its subscription. Otherwise, remove the group from watch.groups"
        return Problem(cause, NextStep(advice), evidence, explanation=reasons)

    delete_offsets = shell.command(
        "kafka-consumer-groups.sh --bootstrap-server {} --delete-offsets --group {} {}",
        facts.names.kafka_servers or "localhost:9092",
        group.name,
        [word for topic in topics for word in ("--topic", topic)],
    )
    advice = (
        f"{restart}. Run this command only if the group has unsubscribed on purpose. The command deletes "
        "its offsets for the topic"
    )
    return Problem(cause, NextStep(advice, (delete_offsets,)), evidence, explanation=reasons)


def _is_critical(facts: Facts, stopped: GroupFacts) -> bool:
    return stopped.group.is_deployed and stopped.still_seconds >= facts.thresholds.stalled_critical


def _why_stopped(facts: Facts, group: GroupFacts) -> str:
    """Return why a group is considered stopped, as a phrase to follow its name, or "" if it is not."""
    if group.lag == 0:
        return ""
    if group.group.state.upper() in GONE or group.group.members == 0:
        if group.group.committed:
            return "has no running consumer"
        return "has never read anything, or has been down for so long that Kafka deleted its offsets"

    stalled = group.still_seconds >= facts.thresholds.group_stopped
    if stalled and (group.lag_seconds is None or group.lag_seconds >= facts.thresholds.group_stopped):
        members = count(group.group.members, "member")
        return f"has {members} but has committed nothing for {duration(group.still_seconds)}"
    return ""


def _place(stuck: StuckPartition) -> str:
    return f"offset {stuck.unread.offset} (topic {stuck.topic}, partition {stuck.number})"


def _stuck_on_record(facts: Facts, behind: list[GroupFacts]) -> Problem | None:
    """Report a consumer group that is stuck on a single record.

    A group is reported once it has been stuck for `thresholds.group_stuck` seconds. The groups in `behind`
    already have a large lag, and are reported after a quarter of that time.
    """
    blocked = []
    for group in facts.groups:
        limit = facts.thresholds.group_stuck
        if group in behind:
            limit /= 4
        if group.stuck is None or group.stuck.seconds < limit:
            continue
        if group.group.members and not _why_stopped(facts, group):
            blocked.append((group, group.stuck))
    if not blocked:
        return None

    group, stuck = max(blocked, key=lambda group_and_partition: group_and_partition[1].seconds)
    others = "Its other partitions are advancing" if stuck.others_move else ""
    unread = count(stuck.unread.records, "unread record")
    if stuck.observed:  # samples cover at least half of `stuck.seconds`; the rest is from the record's age
        cause = (
            f"consumer group {group.group.name} has been stuck at {_place(stuck)} for "
            f"{duration(stuck.seconds)}"
        )
        explanation = (f"It has {unread} in that partition", others, "Adding more consumers will not help")
    else:
        cause = f"consumer group {group.group.name} has not advanced past {_place(stuck)}"
        age = f"The record at that offset is {duration(stuck.seconds)} old"
        explanation = (age, f"The group has {unread} in that partition", others)

    return Problem(
        cause,
        _look_at_record(facts, stuck),
        explanation=explanation,
        evidence={
            "lag": group.lag,
            "topic": stuck.topic,
            "partition": stuck.number,
            "offset": stuck.unread.offset,
            "stalled_seconds": stuck.seconds,
            "other_partitions_move": stuck.others_move,
        },
    )


def _look_at_record(facts: Facts, stuck: StuckPartition) -> NextStep:
    """Return a command that shows the event on which a consumer group is stuck.

    The command is read-only and does not join any of the application's groups.
    """
    if stuck.unread.event_id:
        show: Command = outboxctl("trace {}", stuck.unread.event_id)
    else:  # none of our commands finds a record by its offset
        show = shell.command(
            "kafka-console-consumer.sh --bootstrap-server {} --topic {} --partition {} --offset {} "
            "--max-messages 1 --property print.key=true --property print.headers=true",
            facts.names.kafka_servers or "localhost:9092",
            stuck.topic,
            stuck.number,
            stuck.unread.offset,
        )
    return NextStep(
        "inspect the record, and check the consumer's log to see why the handler fails or does not return. "
        "The partition is blocked until the record is handled, so fix the handler or whatever it is "
        "waiting for",
        (show,),
    )


@VerdictKind(
    "group_lagging",
    "group",
    "A consumer group is falling behind",
    Severity.WARNING,
    precedence=800,
    setups=Setup.OUTBOX | Setup.RELAY,
)
def group_lagging(facts: Facts) -> Problem | None:
    """Report a running group that is stuck on one record. Otherwise, report the group that lags the most.

    A large lag is reported only if it is growing or includes an old record.
    """
    limits = facts.thresholds
    behind = []
    for group in facts.groups:
        if group.assigned_lag < limits.group_lag or _why_stopped(facts, group):
            continue
        has_old_record = group.lag_seconds is not None and group.lag_seconds >= limits.group_lag_seconds
        if group.growing or has_old_record:
            behind.append(group)

    if (blocked := _stuck_on_record(facts, behind)) is not None:
        return blocked

    if not behind:
        return None
    worst = max(behind, key=lambda group: group.lag)
    age = (
        f"The oldest unread record is {duration(worst.lag_seconds)} old"
        if worst.lag_seconds is not None
        else ""
    )
    trend = ", and the lag is growing" if worst.growing else ""
    return Problem(
        f"consumer group {worst.group.name} is {count(worst.assigned_lag, 'record')} behind{trend}",
        NextStep("start more consumers (at most one per partition), or find out why the handler is slow"),
        evidence={"lag": worst.lag, "lag_seconds": worst.lag_seconds, "growing": worst.growing},
        explanation=(age,),
    )


@VerdictKind(
    "group_dead_letters",
    "group",
    "A consumer has set events aside",
    Severity.WARNING,
    precedence=810,
    setups=Setup.OUTBOX | Setup.RELAY,
)
def group_dead_letters(facts: Facts) -> Problem | None:
    """Report the dead letters of watched groups. The step is for the consumer that has the most.

    If there are none, report the events that a consumer has set aside because its code cannot read them.
    """
    counted = facts.postgres.dead_letters.consumers if facts.postgres else ()
    watched = [one for one in counted if one.group in facts.names.groups]
    affected = [one for one in watched if one.count]
    if not affected:
        return _incompatible_events(watched)

    worst = max(affected, key=lambda one: one.count)
    at_least = "at least " if worst.count >= DEAD_LETTERS_COUNTED else ""
    cause = f"consumer group {worst.group} has {at_least}{count(worst.count, 'dead letter')}"
    others = sorted({one.group for one in affected} - {worst.group})
    explanation = (
        "Those events were rejected or failed too often, so their effects are missing",
        f"There are also dead letters in {some_of(others)}" if others else "",
    )

    advice = "check why each event failed, then retry or discard the events"
    step = NextStep(sentence("run {} as the consumer's role to {}", outboxctl("dead-letters list"), advice))
    if worst.inbox.may_list:
        command = outboxctl(
            "dead-letters list --dsn {} --table {} --consumer {}",
            facts.names.target.conninfo,
            f"{worst.inbox.schema}.{worst.inbox.name}",
            worst.consumer,
        )
        step = NextStep(advice, (command,))
    return Problem(
        cause,
        step,
        evidence={"dead_letters": worst.count, "consumer": worst.consumer},
        explanation=explanation,
    )


def _incompatible_events(watched: Sequence[ConsumerDeadLetters]) -> Problem | None:
    worst = max(watched, key=lambda one: one.incompatible or 0, default=None)
    if worst is None or not worst.incompatible:
        return None

    at_least = "at least " if worst.incompatible >= DEAD_LETTERS_COUNTED else ""
    return Problem(
        f"consumer group {worst.group} cannot read {at_least}{count(worst.incompatible, 'event')}, because "
        "of a version or a payload that its handler does not take",
        NextStep("deploy a release that can read them. The consumer's log shows why each event waits"),
        evidence={"incompatible": worst.incompatible, "consumer": worst.consumer},
        explanation=("Later events with the same keys wait",),
    )


def unread_positions(facts: Facts) -> str | None:
    """Return a note for the user if an inbox has positions of a watched group that could not be read."""
    problem = facts.postgres and facts.postgres.positions.problem
    return f"lag is measured by Kafka's offsets, because {problem}" if problem else None


def unchecked_dead_letters(facts: Facts) -> str | None:
    """Return a note for the user if the dead letters of a watched group could not be counted."""
    if facts.postgres is None:
        return None
    found = facts.postgres.dead_letters
    unchecked = [group for group in facts.names.groups if found.of(group) is None]
    if not unchecked:
        return None
    note = f"dead letters were not checked for {some_of(unchecked)}"
    if found.problem:
        return f"{note}. The inbox may be in another database, or it may be this one: {found.problem}"
    return f"{note}, because no inbox in this database belongs to such a group"
