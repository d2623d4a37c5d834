"""Detect lost changes by comparing each table's row counters with the end offsets of its Kafka topics.

Changes were lost if a table's counters have risen and the connector has read the corresponding WAL, but the
table's topics have not grown. This module collects the evidence from each sample and performs no I/O;
`rules.arrivals` reports the loss. The comparison is used only where rows cannot be looked up in Kafka by id:
for ordinary tables, and for outboxes whose rows are not kept or not ordered.

There are two checks. The first check marks committed rows as *awaited* until any new record appears in the
table's topics. The second check keeps running totals of rows and records, called the *tally*. It
detects a partial loss while the topic keeps growing. Its row count is a lower bound, and its record count an
upper bound. So a shortfall has three possible causes: records are still in flight, records arrived before the
statistics counted their rows, or records were lost.

PostgreSQL's statistics are inexact in two ways (pgstat_relation.c, pgstat.c). First, most counters include
rows that were rolled back; see `committed_rows`. Second, a session updates the counters late: up to ten
seconds after it goes idle, or at the end of its next transaction if it has started one. PostgreSQL 14 always
waits for the next transaction. A record can therefore be in Kafka long before its row is counted.
`TableArrivals.ahead` is the number of such records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from outbox_connectors.connector.table_topics import INSERT
from outbox_pipeline.servers.state.scope import LossKind, ScopePart
from outbox_pipeline.watch.past.expected_changes import committed_rows
from outbox_pipeline.watch.sources.sample import (
    AskedTable,
    ConnectSample,
    KafkaSample,
    PostgresSample,
    Sample,
    TableListing,
    TableStatistics,
)

LATE_COUNT_SECONDS: Final = 12.0  # an idle session reports up to 10 s late (PGSTAT_IDLE_INTERVAL)
# If the row counters rise in this many samples while the topics do not grow, late statistics are ruled out.
LOOKS_WITHOUT_RECORDS: Final = 3
PERIOD_SECONDS: Final = 1800.0  # the summary in a status covers the last one or two periods of this length
FORGOTTEN_SECONDS: Final = 86_400.0  # rows without a record are forgotten this long after the last one
_ALL_TOPICS: Final = "*"  # stands for all topics of an outbox together

# The reasons why a table cannot be compared with its topics, as shown to the user.
_NOT_COUNTED: Final = "the server is a standby, so its statistics do not count changed rows"
_WITHOUT_KAFKA: Final = "no Kafka broker was queried, and Connect lists the topic but not its size"
_WITHOUT_TOPICS: Final = "no Kafka broker was queried, and Connect does not list the connector's topics"
_NOT_VISIBLE: Final = "the topic is not visible on this Kafka cluster, or to this user"


class Tally(NamedTuple):
    """One table's row and record counts since the last reset. Times are epoch seconds, or 0 if unset."""

    earlier: int = 0  # records from before the start whose rows may be counted after it
    rows: int = 0
    records: int = 0
    due: int = 0  # the rows that must have a record once the slot has passed `due_wal`
    due_wal: int = 0
    due_at: float = 0.0
    short_at: float = 0.0  # when the previous tally was reset with a shortfall

    @property
    def is_short(self) -> bool:
        """Whether significantly fewer records than rows were counted, for any reason."""
        return _exceeds(self.rows, self.records, DOUBTFUL_ROWS)


@dataclass(frozen=True, slots=True)
class TableArrivals:
    """The state of the comparison between one table and its topics.

    Fields that end in `_at` hold the time of a sample in epoch seconds, or 0 if they are unset.
    """

    table: AskedTable
    unknown: str = ""  # why the table cannot be compared with its topics at present
    arrived_at: float = 0.0  # when the table's topics last grew
    unclear_at: float = 0.0  # when rows last changed without the statistics showing whether they committed
    ahead: int = 0  # the number of records on Kafka whose rows the statistics may not include yet
    rows: int = 0  # the number of rows committed since the topics last grew
    looks: int = 0  # the number of samples in which `rows` rose, except within LATE_COUNT_SECONDS of a record
    counted_at: float = 0.0  # when `rows` last rose
    awaited_at: float = 0.0  # when late statistics were ruled out as the explanation for `rows`
    awaited_wal: int = 0  # the end of the WAL at `awaited_at`; the awaited rows were committed before it
    sent_at: float = 0.0  # since when a running connector has had the awaited rows and has delivered nothing
    passed: bool = False  # the connector has confirmed `awaited_wal`, and the topics were read afterwards
    has_grown: bool = False  # the topics did grow, but by too few records; `rows` is then the shortfall
    tally: Tally = field(default_factory=Tally)


@dataclass(frozen=True, slots=True)
class Arrivals:
    """The state of the comparison for all of a connector's tables, including the latest counters."""

    source: str = ""  # identifies the PostgreSQL server and timeline, and whether Kafka was read
    lists: str = ""  # the connector's include and exclude lists
    since: float = 0.0  # the start of the time that the summary covers, in epoch seconds
    next_since: float = 0.0  # the start of the current period, which becomes `since` when the period ends
    confirmed: int = 0  # the slot's confirmed WAL position in the last sample; 0 if there was none
    tables: tuple[TableArrivals, ...] = ()
    counts: Mapping[int, TableStatistics] = field(default_factory=dict)  # the row counters, by table oid
    ends: Mapping[str, int] = field(default_factory=dict)  # the sum of the end offsets, by topic


@dataclass(frozen=True, slots=True)
class _Topics:
    """The number of records ever written to each topic. A topic without an entry has had no records."""

    ends: Mapping[str, int]  # by topic; without Kafka, 1 for each topic that Connect lists as used
    recent: Mapping[str, int]  # by topic, the number of records whose rows the statistics may not include yet
    unknown: Mapping[str, str]  # by topic, why its growth cannot be observed


def compared(before: Arrivals, sample: Sample) -> Arrivals:
    """Return the state `before`, updated with the row counters and end offsets of a new sample.

    Nothing is counted if a required server did not respond. The comparison starts over if the PostgreSQL
    server or its timeline has changed. The result is empty for an outbox if the comparison is unnecessary or
    impossible; see `_listing`.
    """
    postgres = sample.postgres
    if not isinstance(postgres, PostgresSample) or (wal_position := postgres.server.wal_position) is None:
        return _interrupted(before)
    listing = _listing(sample, postgres)
    if listing is None:
        return before if postgres.outbox is None else Arrivals()

    server = postgres.server
    source = f"{server.system_identifier}/{server.timeline}/{sample.kafka is not None}"
    if before.source != source:
        before = Arrivals(source, listing.lists, sample.at, sample.at)

    asked = (*listing.asked, *_renamed(before, listing))
    topics = _topics(sample, postgres, asked, before)
    if topics is None:
        return _interrupted(before)
    before = _interrupted(before) if _is_delayed(before, sample, topics) else before

    earlier = {entry.table.name: entry for entry in before.tables}
    slot = postgres.slot(sample.names.slot)
    period_is_over = sample.at - before.next_since >= PERIOD_SECONDS
    tables = []
    for table in asked:
        unknown = _NOT_COUNTED if server.in_recovery else _why_unknown(table, topics)
        entry = earlier.get(table.name) or earlier.get(table.former_name)
        if entry is None:
            ahead = sum(topics.recent.get(topic, 0) for topic in table.topics)
            entry = TableArrivals(table, unknown, ahead=ahead, tally=Tally(ahead))
        else:
            entry = _continued(entry, table, unknown, before, postgres, topics, sample.at)

        entry = _followed(entry, before, sample, postgres, listing)
        if postgres.outbox is None:
            passed_wal = min(before.confirmed, listing.read_at_wal)
            entry = _balanced(entry, passed_wal, sample.at, wal_position)
        if period_is_over and not entry.tally.due:
            entry = _with_new_tally(entry, sample.at)
        tables.append(entry)

    counts: dict[int, TableStatistics] = {}
    for table in asked:
        counts |= {oid: postgres.counts[oid] for oid in table.oids if oid in postgres.counts}

    return Arrivals(
        source=source,
        lists=listing.lists,
        since=before.next_since if period_is_over else before.since,
        next_since=sample.at if period_is_over else before.next_since,
        confirmed=(slot.confirmed_lsn or 0) if slot else 0,
        tables=tuple(tables),
        counts=counts,
        ends=topics.ends,
    )


def _is_delayed(before: Arrivals, sample: Sample, topics: _Topics) -> bool:
    """Return whether the awaited rows may be waiting for a task that is not running, or behind other rows."""
    connect = sample.connect
    if not isinstance(connect, ConnectSample):
        return connect is not None or topics.ends != before.ends

    last_awaited = max((entry.awaited_wal for entry in before.tables if not entry.passed), default=0)
    has_backlog = topics.ends != before.ends and (connect.offset_lsn or 0) < last_awaited
    return has_backlog or connect.state != "RUNNING" or not connect.has_running_task


def _interrupted(arrivals: Arrivals) -> Arrivals:
    """Restart the time that the connector is given to deliver the awaited rows."""
    tables = tuple(replace(entry, sent_at=0.0) if entry.sent_at else entry for entry in arrivals.tables)
    return replace(arrivals, tables=tables)


def _why_unknown(table: AskedTable, topics: _Topics) -> str:
    """Return why a table's rows cannot be compared with the growth of its topics, or "" if they can."""
    if table.unknown:
        return table.unknown
    for topic in table.topics:
        if reason := topics.unknown.get(topic):
            return reason
    return ""


def _listing(sample: Sample, postgres: PostgresSample) -> TableListing | None:
    """Return the tables to compare: the outbox table if it exists, or else the connector's tables.

    Returns None if the sample does not list the connector's tables. For an outbox, the result is None if the
    reconciliation already looks up every event by its id. It is also None if the sample lacks data from the
    reconciliation or from Kafka.
    """
    if postgres.outbox is None:
        return postgres.listing
    if sample.reconciliation is None or sample.reconciliation.covers_every_event or sample.kafka is None:
        return None
    outbox = AskedTable(sample.names.table, tuple(postgres.counts), (_ALL_TOPICS,), INSERT)
    return TableListing((outbox,), read_at_wal=postgres.server.wal_position or 0)


def _renamed(before: Arrivals, listing: TableListing) -> Iterator[AskedTable]:
    """Yield the tables that the connector's include list no longer matches after a rename or a move.

    Records are still expected for such a table until the include or exclude list is changed, or another table
    takes the former name. Debezium continues to use the former topic until its task restarts (measured on
    3.7.1.Final).
    """
    if before.lists != listing.lists:
        return

    taken = {table.name for table in listing.asked} | set(listing.others.values())
    for entry in before.tables:
        table = entry.table
        oids = tuple(oid for oid in table.oids if oid in listing.others)
        former_name = table.former_name or table.name
        if oids and former_name not in taken:
            yield replace(table, name=listing.others[oids[0]], oids=oids, former_name=former_name)


def _topics(
    sample: Sample, postgres: PostgresSample, asked: tuple[AskedTable, ...], before: Arrivals
) -> _Topics | None:
    """Return the size of each topic according to Kafka, or according to Connect if no broker is configured.

    Returns None if a required server did not respond, or if the outbox's topics cannot be distinguished from
    the other topics of the cluster.
    """
    kafka, connect = sample.kafka, sample.connect
    wanted = {topic for table in asked for topic in table.topics}
    if kafka is None and isinstance(connect, ConnectSample):
        if connect.used_topics is None:
            return _Topics(before.ends, {}, dict.fromkeys(wanted, _WITHOUT_TOPICS))
        return _Topics(
            dict.fromkeys(connect.used_topics, 1), {}, dict.fromkeys(connect.used_topics, _WITHOUT_KAFKA)
        )

    if not isinstance(kafka, KafkaSample):
        return None
    ends = kafka.totals()
    # On PostgreSQL 14 an idle session does not report its rows, so any record may be ahead of them.
    recent = ends if kafka.recent is None or postgres.server.major < 15 else kafka.recent
    if postgres.outbox is not None:
        return _topics_of_outbox(kafka, recent)
    if not isinstance(connect, ConnectSample):
        return None

    # Kafka hides the topics that a user may not describe, so a topic that was never listed may be hidden.
    # A topic that was listed in an earlier sample has been deleted.
    absent = wanted - ends.keys() - before.ends.keys()
    if connect.used_topics is not None:
        hidden = absent.intersection(connect.used_topics)
    else:
        hidden = set() if ends else absent
    deleted = dict.fromkeys((wanted & before.ends.keys()) - ends.keys(), 0)
    return _Topics(ends | deleted, recent, dict.fromkeys(hidden, _NOT_VISIBLE))


def _topics_of_outbox(kafka: KafkaSample, recent: Mapping[str, int]) -> _Topics | None:
    """Return the combined size of the outbox's topics as one entry, or None if their names are unknown."""
    ends = kafka.own_totals()
    if ends is None:
        return None

    recent_records = sum(recent.get(topic, 0) for topic in ends)
    return _Topics({_ALL_TOPICS: sum(ends.values())}, {_ALL_TOPICS: recent_records}, {})


def _continued(
    entry: TableArrivals,
    table: AskedTable,
    unknown: str,
    before: Arrivals,
    postgres: PostgresSample,
    topics: _Topics,
    at: float,
) -> TableArrivals:
    """Apply a new sample to `entry`, which is the state of the table that had this name in the last one."""
    is_changed = (entry.table, entry.unknown) != (table, unknown)
    is_replaced = postgres.outbox is None and set(entry.table.oids).isdisjoint(table.oids)
    if is_changed:
        entry = replace(entry, table=table, unknown=unknown)

    if is_replaced and before.confirmed:
        # Rows that were written before the table got this name were not sent to its topic, so count them all.
        from_zero = replace(before, counts=dict.fromkeys(table.oids, TableStatistics()))
        return _counted(_with_new_tally(entry, at), from_zero, postgres, topics, at)

    entry = _counted(entry, before, postgres, topics, at)
    # A snapshot stands in for the changes from before the slot, with one record for each row.
    return _with_new_tally(entry, at) if is_changed or not before.confirmed else entry


def _counted(
    entry: TableArrivals, before: Arrivals, postgres: PostgresSample, topics: _Topics, at: float
) -> TableArrivals:
    """Update `entry` with the new rows and records in the sample taken at time `at`.

    Rows without a record are marked as awaited once delayed statistics can no longer explain the difference.
    Any new record in the table's topics clears that mark for all earlier rows. After that, only the tally can
    show that some of those rows produced no record.
    """
    table = entry.table
    records = 0
    for topic in table.topics:
        end, earlier = topics.ends.get(topic, 0), before.ends.get(topic, 0)
        records += end - earlier if end >= earlier else end  # a recreated topic starts at zero

    rows = expected_records = 0
    for oid in table.oids:
        old, new = before.counts.get(oid), postgres.counts.get(oid)
        if old is None or new is None or old == new:  # the rows of an attached partition are not sent
            continue
        committed = committed_rows(old, new, table.operations)
        if committed is None:
            entry = replace(entry, unclear_at=at)
            continue
        rows += committed
        expected_records += committed
        if table.tombstones:  # a DELETE then yields a second record
            expected_records += min(committed, new.deleted - old.deleted)

    if rows or records:
        tally = entry.tally
        entry = replace(entry, tally=tally._replace(rows=tally.rows + rows, records=tally.records + records))

    if records:
        # If the slot had already passed the awaited rows, the new records cannot belong to those rows.
        on_their_way = 0 if entry.passed else entry.rows
        ahead = max(0, entry.ahead + records - expected_records - on_their_way)
        return TableArrivals(table, entry.unknown, arrived_at=at, ahead=ahead, tally=entry.tally)

    if entry.unknown or (entry.rows and not rows and at - entry.counted_at >= FORGOTTEN_SECONDS):
        return _without_awaited_rows(entry)
    if not rows:
        return entry

    is_late_report = at - (entry.arrived_at or before.since) < LATE_COUNT_SECONDS
    entry = replace(entry, rows=entry.rows + rows, looks=entry.looks + (not is_late_report), counted_at=at)
    if not entry.awaited_at and (entry.rows > entry.ahead or entry.looks >= LOOKS_WITHOUT_RECORDS):
        return replace(entry, awaited_at=at, awaited_wal=postgres.server.wal_position or 0)
    return entry


def _followed(
    entry: TableArrivals, before: Arrivals, sample: Sample, postgres: PostgresSample, listing: TableListing
) -> TableArrivals:
    """Record in `sent_at` and `passed` whether the awaited rows have been sent and confirmed."""
    slot = postgres.slot(sample.names.slot)
    # The table may have been given another name or a row filter since it was listed.
    if not entry.awaited_at or entry.passed or slot is None or listing.read_at_wal < entry.awaited_wal:
        return entry

    # A record is on Kafka before the slot passes its row. Within one sample Kafka may be read before the
    # slot, so the slot's position is taken from the previous sample.
    if before.confirmed >= entry.awaited_wal:
        return replace(entry, passed=True)

    if slot.sender is None:
        return replace(entry, sent_at=0.0)
    sent = slot.sender.sent_lsn
    # Without pg_monitor, sent_lsn is hidden. A slot that has not moved is then the only sign that the
    # connector is not working through a backlog.
    is_sent = slot.confirmed_lsn == before.confirmed if sent is None else sent >= entry.awaited_wal
    if not is_sent:
        return replace(entry, sent_at=0.0)
    return replace(entry, sent_at=entry.sent_at or sample.at)


def _balanced(entry: TableArrivals, passed_wal: int, at: float, wal_position: int) -> TableArrivals:
    """Record a loss in `entry` if the connector has confirmed more rows than Kafka has received.

    `passed_wal` is a WAL position that the slot had confirmed before the topics were read. `at` is the time
    of this sample, and `wal_position` is the end of the WAL at that time. A new shortfall is evaluated only
    after the slot has reached `wal_position`, because the records may still be in flight. A shortfall is a
    loss if it is at least LOST_ROWS rows and at least a tenth of the rows in the tally (see `past.tally`).
    """
    tally = entry.tally
    if entry.unknown or not tally.rows:
        return entry
    if entry.passed:  # this loss is being reported, and must not be reported again after its write-off
        return _with_new_tally(entry, at)

    if tally.due and passed_wal >= tally.due_wal:
        if lost := lost_rows(tally):
            entry = replace(entry, rows=lost, counted_at=at, awaited_at=tally.due_at, passed=True)
            return _with_new_tally(replace(entry, has_grown=tally.records > 0), at)
        tally = tally._replace(due=0, due_wal=0, due_at=0.0)

    tally = with_due_rows(tally, at, wal_position)
    return entry if tally == entry.tally else replace(entry, tally=tally)


def _with_new_tally(entry: TableArrivals, at: float) -> TableArrivals:
    """Return `entry` with its tally reset. If the old tally had a shortfall, `short_at` is set to `at`."""
    short_at = at if entry.tally.is_short else entry.tally.short_at
    return replace(entry, tally=Tally(entry.ahead, short_at=short_at))


def scope_of(entry: TableArrivals, milliseconds: int) -> ScopePart:
    """Return the `write-off --scope` entry for a table's rows up to the epoch time `milliseconds`."""
    return ScopePart.of(LossKind.TABLE, milliseconds, entry.table.name)


def written_off(arrivals: Arrivals, parts: Iterable[ScopePart]) -> Arrivals:
    """Return `arrivals` without the losses that an operator has accepted with `outboxctl write-off`.

    `parts` are the scopes of the write-offs, each of which identifies a table and a time. A table's loss is
    still reported if more rows were counted after that time.
    """
    accepted = [part for part in parts if part.kind is LossKind.TABLE]

    def remaining(entry: TableArrivals) -> TableArrivals:
        if not entry.rows and not entry.tally.due:
            return entry

        accepted_until_ms = max(
            (part.number for part in accepted if part == scope_of(entry, part.number)), default=0
        )
        if entry.rows and entry.counted_at * 1000 <= accepted_until_ms:
            return _with_new_tally(_without_awaited_rows(entry), entry.counted_at)
        if entry.tally.due and entry.tally.due_at * 1000 <= accepted_until_ms:
            return _with_new_tally(entry, entry.tally.due_at)
        return entry

    return replace(arrivals, tables=tuple(map(remaining, arrivals.tables))) if accepted else arrivals


def _without_awaited_rows(entry: TableArrivals) -> TableArrivals:
    """Clear the awaited rows of `entry`, and subtract their number from `entry.ahead`."""
    ahead = max(0, entry.ahead - entry.rows)
    return TableArrivals(entry.table, entry.unknown, entry.arrived_at, ahead=ahead, tally=entry.tally)


def shared_topics(arrivals: Arrivals) -> set[str]:
    """Return the topics shared by several tables. Their growth cannot be attributed to a single table."""
    users = Counter(topic for entry in arrivals.tables for topic in entry.table.topics)
    return {topic for topic, tables in users.items() if tables > 1}


def shifted(arrivals: Arrivals, seconds: float) -> Arrivals:
    """Add `seconds` to every timestamp in `arrivals`, to compensate for a jump in the local clock."""

    def moved(entry: TableArrivals) -> TableArrivals:
        times = (name for name in entry.__slots__ if name.endswith("_at") and getattr(entry, name))
        entry = replace(entry, **{name: getattr(entry, name) + seconds for name in times})
        due_at, short_at = (at + seconds if at else 0.0 for at in (entry.tally.due_at, entry.tally.short_at))
        return replace(entry, tally=entry.tally._replace(due_at=due_at, short_at=short_at))

    since, next_since = arrivals.since + seconds, arrivals.next_since + seconds
    return replace(arrivals, since=since, next_since=next_since, tables=tuple(map(moved, arrivals.tables)))


def restored(raw: Mapping[str, Any]) -> Arrivals:
    """Rebuild `Arrivals` from the JSON of the history file. Raises TypeError or KeyError if it is damaged."""
    tables = tuple(_restored_table(entry) for entry in raw.get("tables", ()))
    counts = {int(oid): TableStatistics(*values) for oid, values in raw.get("counts", {}).items()}
    return Arrivals(**{**raw, "tables": tables, "counts": counts})


def _restored_table(entry: Mapping[str, Any]) -> TableArrivals:
    values = {**entry["table"]}
    values["oids"] = tuple(values.get("oids", ()))
    values["topics"] = tuple(values.get("topics", ()))
    return TableArrivals(**{**entry, "table": AskedTable(**values), "tally": Tally(*entry["tally"])})


# A smaller shortfall may be noise: an INSERT ... ON CONFLICT that loses a race is counted, but not sent.
NOISE_SHARE: Final = 0.1
DOUBTFUL_ROWS: Final = 20  # from this shortfall on, the table is no longer reported as delivered
LOST_ROWS: Final = 100  # from this shortfall on, a loss is reported once the slot has passed the rows


def with_due_rows(tally: Tally, at: float, wal_position: int) -> Tally:
    """If the tally has significantly fewer records than rows, mark the rows as due.

    Due rows must have a record in Kafka once the slot has passed `wal_position`.

    The tally is returned unchanged if rows are already due, or if delayed statistics or noise can explain the
    shortfall.
    """
    due = tally.rows - tally.earlier
    if tally.due or not _exceeds(due, tally.records, LOST_ROWS):
        return tally
    return tally._replace(due=due, due_wal=wal_position, due_at=at)


def lost_rows(tally: Tally) -> int:
    """Return the number of rows that were lost, or 0 if the shortfall is insignificant.

    Call this only after the slot has advanced past `tally.due_wal`.
    """
    return tally.due - tally.records if _exceeds(tally.due, tally.records, LOST_ROWS) else 0


def _exceeds(rows: int, records: int, at_least: int) -> bool:
    return rows - records >= max(at_least, rows * NOISE_SHARE)
