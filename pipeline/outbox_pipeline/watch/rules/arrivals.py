"""Report tables that change while their topics do not grow, and summarize which tables were checked.

These checks catch losses that no more specific rule explains. `past.arrivals` collects the evidence.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from outbox_connectors.connector.config_view import View
from outbox_connectors.definition import Capture
from outbox_connectors.findings import NextStep, Problem
from outbox_connectors.shared.text.formatting import count, duration
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.past.arrivals import Arrivals, TableArrivals, shared_topics
from outbox_pipeline.watch.rules import Setup, rule_of
from outbox_pipeline.watch.sources.sample import TableListing

NAMES_IN_EVIDENCE = 100
NO_RECORDS = "no_records"  # the code of the gap
_AFTERWARDS = "A snapshot is needed to recover any skipped changes"
_FEWER_RECORDS = "the topic has received fewer records than the number of changes in the table statistics"
CHECK_FILTERS = (
    "use the doctor command to check the publication and the include and exclude lists. If it finds "
    "nothing, search the worker's log for the table name. Also search the PostgreSQL log for 'skipped "
    "loading publication', which means that the publication was temporarily missing. If another table was "
    "renamed to this name, its earlier rows were not sent, which is harmless for an exact copy"
)


def overdue(facts: Facts) -> list[TableArrivals]:
    """Return the tables with rows that should be in Kafka by now, sorted by descending row count.

    Rows are overdue if the connector has confirmed a later WAL position. A connector that discards every
    change may never confirm anything, so they are also overdue `thresholds.stuck` seconds after their
    `sent_at`. Such rows are still in the slot, and are left out if `kafka_not_acking` reports them.
    """
    if facts.postgres is None or facts.slot is None:
        return []

    long_ago = facts.sample.at - facts.thresholds.stuck
    late = [entry for entry in facts.arrivals.tables if entry.passed or 0 < entry.sent_at <= long_ago]
    if late and facts.names.capture is not Capture.OUTBOX and (facts.waiting.count or without_topic(facts)):
        late = [entry for entry in late if entry.passed or entry.table.former_name]
    return sorted(late, key=lambda entry: -entry.rows)


def without_topic(facts: Facts) -> list[TableArrivals]:
    """Return the tables with a change that waits, or may wait, for a topic that Connect does not create.

    Connect does not create a topic again that was deleted while the task was running.
    """
    missing = set(facts.missing_table_topics())
    if not missing or facts.connect is None or facts.kafka is None:
        return []
    connect_creates = View(facts.connect.config or {}).creates_topics
    nobody_creates = not connect_creates and not facts.kafka.may_create_topics

    def needs_topic(entry: TableArrivals) -> bool:
        table = entry.table
        if entry.unknown or entry.passed or table.is_filtered or table.former_name:
            return False
        if missing.isdisjoint(table.topics) or not missing.issuperset(table.topics):
            return False
        if connect_creates and facts.arrivals.ends.keys().isdisjoint(table.topics):
            return False
        if nobody_creates and entry.awaited_at:
            return True
        if facts.records_arrive:  # so the producer is not waiting
            return False
        if entry.awaited_at:  # the brokers have had time to create it
            return facts.sample.at - entry.awaited_at >= facts.thresholds.stuck / 3

        # The table's last change may be older than the samples.
        counts = [facts.arrivals.counts[oid] for oid in table.oids if oid in facts.arrivals.counts]
        return nobody_creates and any(one.live or one.since_analyze for one in counts)

    return list(filter(needs_topic, facts.arrivals.tables))


def gap_of_skipped_rows(facts: Facts, stored: Gap | None) -> Gap | None:
    """Return a gap for rows that were skipped: the slot has passed them, but they produced no record.

    Returns None if there are no such rows, or if the `stored` gap already covers them. The stored gap is then
    left unchanged, so the write-off command printed for that gap stays valid.
    """
    passed = [entry for entry in overdue(facts) if entry.passed]
    stored_at = (stored.id or 0) if stored else 0  # the id is a time, in epoch milliseconds
    if all(int(entry.counted_at * 1000) <= stored_at for entry in passed):
        return None
    names = sorted(entry.table.name for entry in passed)
    return Gap(NO_RECORDS, f"the table statistics show changes to {some_of(names)} that produced no record")


def awaited(facts: Facts) -> set[str]:
    """Return the names of the tables whose latest rows have no record yet.

    This includes rows that the slot has already passed, but not differences that delayed statistics can
    explain.
    """
    return {entry.table.name for entry in facts.arrivals.tables if entry.awaited_at}


def unknown_topics(facts: Facts) -> str | None:
    """Return a note for the user if the outbox's topics cannot be distinguished from other topics."""
    if facts.kafka is None or facts.kafka.foreign_topics is not None or facts.sample.unreachable:
        return None
    return (
        "topic growth is not checked, because the routing pattern matches any topic and neither Kafka "
        "Connect nor kafka.aggregates lists the topics of this outbox"
    )


@rule_of("events_unknown", Setup.TABLES)
def _changes_without_records(facts: Facts) -> Problem | None:
    """Report the overdue tables. The cause and next step describe the table with the most overdue rows.

    The verdict is declared in `delivery`, as a warning.
    """
    late = overdue(facts)
    if not late:
        return None

    first, table = late[0], late[0].table
    afterwards = _AFTERWARDS
    if not first.passed:
        afterwards = "The changes are still in the slot, so check first whether the task is waiting for Kafka"
    name, step = table.name, NextStep(f"{CHECK_FILTERS}. {afterwards}", (outboxctl("doctor"),))
    if table.former_name:
        name += f" (renamed from {table.former_name})"
        step = NextStep(
            f"add the table's new name to the connector's include list, or undo the rename. {_AFTERWARDS}"
        )

    topics = some_of(list(table.topics))
    is_absent = facts.kafka is not None and facts.kafka.totals().keys().isdisjoint(table.topics)
    # `arrivals.ends` keeps a topic that was seen once, also after it has gone.
    if is_absent and all(topic in facts.arrivals.ends for topic in table.topics):
        topic_state = f"topic {topics} has been deleted"
        step = NextStep(
            f"create the topic again, because Connect's producer is waiting for it. {_AFTERWARDS}"
        )
    elif first.has_grown:
        topic_state = f"topic {topics} has received fewer records than that"
    elif is_absent:
        topic_state = f"topic {topics} does not exist"
    elif facts.sample.kafka:
        topic_state = f"topic {topics} has not grown"
    else:
        topic_state = f"Connect has never used topic {topics}"

    seconds = facts.sample.at - first.awaited_at
    names = [entry.table.name for entry in late]
    return Problem(
        f"changes to table {name} do not seem to reach Kafka",
        step,
        {"tables": names[:NAMES_IN_EVIDENCE], "rows": first.rows, "seconds": seconds},
        explanation=(
            f"The table statistics show about {count(first.rows, 'changed row')} and the connector has read "
            f"past those changes, but {topic_state}",
            f"The same applies to {some_of(names[1:])}" if len(names) > 1 else "",
        ),
    )


def summary(facts: Facts) -> tuple[tuple[str, ...], dict[str, object]]:
    """Summarize how many tables delivered changes, were idle, or could not be checked.

    Returns the text and the evidence for JSON. The evidence is empty if no table was compared.
    """
    arrivals = facts.arrivals
    listing = (facts.postgres.listing if facts.postgres else None) or TableListing()
    if listing.unknown or not arrivals.tables:
        because = f", because {listing.unknown}" if listing.unknown else ""
        return (f"no table was compared with its topic{because}",), {}

    groups = _grouped(arrivals)
    seconds = facts.sample.at - arrivals.since
    not_compared = sum(map(len, groups.not_compared.values()))
    parts = [f"changes arrived from {len(groups.arrived):,} of {count(len(arrivals.tables), 'table')}"]
    if groups.quiet:
        never = (
            f" (the topic is empty although there are rows in {some_of(groups.never)})"
            if groups.never
            else ""
        )
        parts.append(f"{count(len(groups.quiet), 'was', 'were')} quiet{never}")
    if groups.awaited:
        have = count(len(groups.awaited), "has", "have")
        parts.append(f"{have} changes that have not arrived yet ({some_of(groups.awaited)})")
    if not_compared:
        reasons = "; ".join(f"{some_of(names)}: {why}" for why, names in groups.not_compared.items())
        parts.append(f"{not_compared:,} could not be checked ({reasons})")

    sentences = [f"in the last {duration(seconds)}, {', '.join(parts)}"]
    if seconds < facts.thresholds.stuck and (groups.quiet or groups.awaited):
        sentences.append("Lost changes can only be detected over a longer period, such as between two runs")

    numbers = {
        "arrived": len(groups.arrived),
        "quiet": len(groups.quiet),
        "awaited": len(groups.awaited),
        "not_compared": not_compared,
        "seconds": seconds,
    }
    return tuple(sentences), {"tables": numbers}


@dataclass(frozen=True, slots=True)
class _Groups:
    """Table names, grouped by delivery status."""

    arrived: list[str] = field(default_factory=list)
    awaited: list[str] = field(default_factory=list)
    quiet: list[str] = field(default_factory=list)
    # Idle tables that have rows but an empty topic. This is normal if the rows predate the connector.
    never: list[str] = field(default_factory=list)
    not_compared: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))  # by the reason


def _grouped(arrivals: Arrivals) -> _Groups:
    """Group the tables by their delivery status since `arrivals.since`.

    `arrivals.since` advances periodically, so a running watch summarizes about the last 30 to 60 minutes.
    """
    groups, shared = _Groups(), shared_topics(arrivals)
    for entry in arrivals.tables:
        table, has_grown = entry.table, entry.arrived_at > arrivals.since
        if entry.awaited_at:
            groups.awaited.append(table.name)
        elif has_grown and (entry.tally.is_short or entry.tally.short_at > arrivals.since):
            groups.not_compared[entry.unknown or _FEWER_RECORDS].append(table.name)
        elif has_grown and not shared.isdisjoint(table.topics):
            groups.not_compared["the topic grows, but several tables share it"].append(table.name)
        elif has_grown:
            groups.arrived.append(table.name)
        elif entry.unknown:
            groups.not_compared[entry.unknown].append(table.name)
        elif max(entry.unclear_at, entry.counted_at) > arrivals.since:
            groups.not_compared["the statistics were delayed or reset, or include a rollback"].append(
                table.name
            )
        else:
            groups.quiet.append(table.name)
            has_rows = any(oid in arrivals.counts and arrivals.counts[oid].live for oid in table.oids)
            if has_rows and not any(arrivals.ends.get(topic) for topic in table.topics):
                groups.never.append(table.name)
    return groups
