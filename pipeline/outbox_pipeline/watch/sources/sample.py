"""Data classes for the state of the servers at one moment, filled in by the sources and read by the rules.

WAL positions are integers (bytes since the start of the WAL), and times are in seconds. None means either
"unknown" or "not applicable", as noted on each field.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.drift import Drift
from outbox_connectors.definition import Capture, CaptureShard
from outbox_connectors.findings import Finding
from outbox_pipeline.destinations.protocol import DestinationNames, DestinationSample
from outbox_pipeline.live_pipeline import LockHolder
from outbox_pipeline.reconciliation import ReconciliationStatus
from outbox_pipeline.reconciliation.hanging_transactions import OverdueTransaction
from outbox_pipeline.servers.postgres.captured_tables import ConnectorPrivileges, SkippedTables
from outbox_pipeline.servers.postgres.catalog import DEBEZIUM, OpenTransaction, Publication, Slot
from outbox_pipeline.servers.postgres.inboxes import ConsumerDeadLetters, SavedPosition
from outbox_pipeline.servers.postgres.providers import OWN_SERVER, Provider
from outbox_pipeline.servers.postgres.shard_layout import ShardLayout
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.servers.state.publisher import Publisher, PublisherEvidence, Why
from outbox_pipeline.watch.sources.unread_records import Unread
from outbox_pipeline.watch.verdict import UnreachableSource

DEAD_LETTERS_COUNTED = 10_000  # count no more than this: the table may have grown for months
# Figures of `optional_functions` that mean more than None if they are unknown.
WAL_POSITION, IDENTITY, ARCHIVE_QUEUE = "wal_position", "system_identifier", "unarchived_since"


def waiting_position_of(position: int | None) -> int:
    """Return the value of a waiting position metric: 0 if nothing waits, and otherwise at least 1."""
    return 0 if position is None else max(1, position)


@dataclass(frozen=True, slots=True)
class StoredPublisher:
    """A database entry that records which publisher was active last: the Debezium connector or the relay."""

    publisher: str  # cdc or relay
    why: Why
    at: float  # epoch, the server's clock
    detail: str = ""  # see `Why`


@dataclass(frozen=True, slots=True)
class RelaySample:
    """The state of an outbox's relay in PostgreSQL.

    A field is None if it cannot be read or if no relay is set up.
    """

    stored: StoredPublisher | None = None  # None also if no publisher was ever stored
    set_up: bool = False  # the relay's table of settings exists
    unreadable: tuple[str, ...] = ()  # tables that this role may not read
    pipeline: str | None = None  # the pipeline whose relay publishes the outbox
    stripes: int | None = None
    workers: int = 0  # sessions of workers
    held: frozenset[int] = frozenset()  # stripes that have an owner
    switching: bool = False  # a switch to the connector is locking out the workers at this moment
    switch_begun: bool = False  # a switch to the connector has begun and has not ended
    dead_letters: int | None = None  # rows that can never be published; at most DEAD_LETTERS_COUNTED
    dead_letter_ids: tuple[str, ...] = ()  # of the newest ones
    blocking: int | None = None  # dead letters that block later rows of the same aggregate
    unroutable: int | None = None  # dead letters that RabbitMQ has returned
    backlog_known: bool = False  # the outbox was read, so None in the next three fields means "no such row"
    oldest_seconds: float | None = None  # age of the oldest row, by occurred_at; None also if there is none
    oldest_free_seconds: float | None = None  # age of the oldest row that is not blocked by a dead letter
    oldest_free_position: int | None = None  # the position of that row
    history_seconds: float | None = None  # since the history's oldest row was published; None also if empty

    @property
    def unowned(self) -> int:
        return max(0, (self.stripes or 0) - len(self.held))

    @property
    def waiting_position(self) -> int | None:
        """The position of the first row that waits to be published: 0 if there is none, None if unknown."""
        return waiting_position_of(self.oldest_free_position) if self.backlog_known else None

    @property
    def is_stored(self) -> bool:
        """Whether the database records the relay, rather than the connector, as the publisher."""
        return self.stored is not None and self.stored.publisher == Publisher.RELAY

    @property
    def slot_dropped_by_switch(self) -> bool:
        """Whether an unfinished switch to the relay has reached the step that drops the slot."""
        stored = self.stored
        return stored is not None and stored.publisher == Publisher.CDC and stored.why is Why.SWITCH_TO_RELAY

    def slot_appeared(self, slot: str) -> bool:
        """Return whether `slot` was created while the relay was publishing, and not by a switch.

        The caller must have checked that the slot exists.
        """
        stored = self.stored
        return self.is_stored or (
            stored is not None and stored.why is Why.SLOT_SEEN and stored.detail == slot
        )


@dataclass(frozen=True, slots=True)
class WatchedNames:
    """The names of the objects on the servers that belong to this pipeline."""

    pipeline: str
    database: str
    slot: str
    publication: str
    table: str  # schema.name
    connector: str
    connector_user: str
    groups: tuple[str, ...] = ()
    topics: tuple[str, ...] = ()  # only those of kafka.aggregates; events may go to others too
    heartbeat_sender: str = ""  # its application_name; empty: the connector sends its own heartbeats
    failover: bool = False  # asked for in the definition
    kafka_servers: str = ""  # as in bootstrap.servers
    destination: DestinationNames = field(default_factory=DestinationNames)
    sets_password: bool = True  # the definition holds the password of the connector's role
    shard: CaptureShard | None = None  # None: the pipeline has one slot
    key_column: str = "aggregate_id"
    retention_seconds: float | None = None  # of the rows; None if outboxctl is not responsible for pruning
    daily: bool = False  # the maintenance creates a partition for each day
    target: CommandTarget = field(default_factory=CommandTarget)

    @property
    def capture(self) -> Capture:
        return self.target.capture

    @property
    def external(self) -> bool:
        """Whether the connector is managed externally, in which case Kafka Connect is not queried."""
        return self.target.external

    @property
    def shard_count(self) -> int:
        return self.shard.count if self.shard else 1


@dataclass(frozen=True, slots=True)
class ServerSettings:
    """Server settings that determine how long WAL is kept. Sizes are in bytes, times in seconds."""

    segment_bytes: int
    max_wal_bytes: int
    slot_cap_bytes: int | None  # max_slot_wal_keep_size; None: unlimited
    wal_keep_bytes: int
    checkpoint_timeout: float
    checkpoint_completion_target: float
    max_replication_slots: int
    wal_sender_timeout: float  # 0: never
    idle_slot_timeout: float  # PostgreSQL 18; 0: never
    synchronized_standby_slots: tuple[str, ...] = ()  # PostgreSQL 17


@dataclass(frozen=True, slots=True)
class ServerSample:
    """The server-wide state of PostgreSQL: version, WAL positions and settings."""

    version: int  # as in server_version_num
    system_identifier: str | None
    timeline: int | None
    started_at: float  # epoch, the server's clock
    clock: float  # epoch, the server's clock, when it answered
    in_recovery: bool
    wal_position: int | None  # written on a primary; received or replayed on a standby
    redo_position: int | None  # start of the last completed checkpoint
    checkpoint_at: float | None  # epoch, the server's clock: start of the last completed checkpoint
    wal_dir_bytes: int | None  # None: no right to read it
    archive_failing: bool
    settings: ServerSettings
    monitor: bool  # has the rights of pg_monitor
    stats_reset_at: float | None = None  # epoch; a crash resets all statistics
    free_wal_senders: int | None = None  # how many more max_wal_senders allows
    archived_at: float | None = None  # epoch: when the archiver last succeeded
    unarchived_since: float | None = None  # epoch; None: no file waits for the archiver, or no right to look
    spill_file_bytes: int | None = None  # of all slots
    unknown: tuple[str, ...] = ()  # the figures whose functions this session cannot call
    provider: Provider = OWN_SERVER

    @property
    def major(self) -> int:
        return self.version // 10000


@dataclass(frozen=True, slots=True)
class OutboxSample:
    """The statistics of the outbox table; for a partitioned table, the sum over its partitions."""

    inserted: int  # n_tup_ins, which includes rolled-back rows: shows activity, not a row count
    deleted: int
    live: int
    dead: int
    estimated_rows: int
    bytes: int  # as of the last VACUUM or ANALYZE, without indexes and TOAST
    autovacuum_seconds: float | None  # since the last autovacuum; None: never
    stats_reset_at: float | None
    readable: bool  # we may SELECT from it
    unlogged: bool = False
    partitions: Sequence[str] = ()  # schema.name of the 20 that were created last
    # The age of the row with the lowest id; None: empty, not readable, or the ids are not ordered by time.
    oldest_seconds: float | None = None


class TableStatistics(NamedTuple):
    """The row counters of one table or partition.

    `inserted`, `updated` and `deleted` include rolled-back rows.
    """

    inserted: int = 0
    updated: int = 0
    deleted: int = 0
    live: int = 0
    since_analyze: int = 0
    analyzed: int = 0  # how many times the table was analyzed


@dataclass(frozen=True, slots=True)
class AskedTable:
    """A table whose changes the connector is expected to deliver."""

    name: str  # schema.table
    oids: tuple[int, ...]  # of the tables that hold its rows
    topics: tuple[str, ...]
    operations: str  # those that must become records, as the letters of skipped.operations
    tombstones: bool = False  # a delete becomes two records
    unknown: str = ""  # why a change may legitimately have no record in those topics
    former_name: str = ""  # if the connector's lists have only this name
    is_filtered: bool = False  # the publication, the lists or a transformation may leave out any change


@dataclass(frozen=True, slots=True)
class SentTable:
    """A table whose changes reach the connector."""

    name: str  # schema.table, under which they are sent; for a partition, that may be its root
    may_have_rows: bool


@dataclass(frozen=True, slots=True)
class TableListing:
    """A database's tables, split into those that a connector is configured to capture and the rest."""

    asked: tuple[AskedTable, ...] = ()
    others: Mapping[int, str] = field(default_factory=dict)  # by oid, the name under which each is sent
    lists: str = ""  # the connector's include and exclude lists
    read_at_wal: int = 0
    unknown: str = ""  # why the connector may ask for other tables than these


@dataclass(frozen=True, slots=True)
class GapTable:
    """The state of the gap table (see `servers.state.gap_table`), with the gaps recorded for this slot."""

    writable: bool = False
    open: tuple[Gap, ...] = ()
    closed: tuple[Gap, ...] = ()  # the last ones of expired records


@dataclass(frozen=True, slots=True)
class GroupDeadLetters:
    """The dead letters of the watched consumer groups. A group is left out if its inbox was not read."""

    consumers: tuple[ConsumerDeadLetters, ...] = ()
    problem: str = ""  # why an inbox in this database was not read

    def of(self, group: str) -> int | None:
        """Return the number of a group's dead letters, or None if they were not checked."""
        counts = [one.count for one in self.consumers if one.group == group]
        return sum(counts) if counts else None


@dataclass(frozen=True, slots=True)
class GroupPositions:
    """The saved positions of the watched consumer groups whose inboxes were read."""

    saved: tuple[SavedPosition, ...] = ()
    problem: str = ""  # why the positions of such an inbox were not read


@dataclass(frozen=True, slots=True)
class PostgresSample:
    """The state of PostgreSQL.

    The WAL position, the slots, the transactions and the outbox's statistics are read in a single statement,
    so they reflect the same moment. Most other fields come from separate statements.
    """

    server: ServerSample
    slots: tuple[Slot, ...]
    # The 20 oldest of all databases that have written or hold a snapshot, oldest first by xid or xmin.
    transactions: tuple[OpenTransaction, ...]
    outbox: OutboxSample | None  # None: no such table
    publication: Publication | None  # None: no such publication
    heartbeat_senders: int  # sessions of the heartbeat sender
    # Without an outbox: a running total for the captured tables, by the statistics, rollbacks included.
    changed_rows: int | None = None
    skipped: tuple[SkippedTables, ...] = ()  # without an outbox: tables whose changes do not arrive
    listing: TableListing | None = None  # without an outbox; None also while the connector's lists are new
    # By oid, of the outbox or of the tables in `listing`.
    counts: Mapping[int, TableStatistics] = field(default_factory=dict)
    no_heartbeat: Finding | None = None  # without an outbox: that finding of `doctor`
    problems: tuple[Finding, ...] = ()  # see `ConnectorFindings.present_problems`
    missing_heartbeat_table: Finding | None = None  # from the same checks
    connector_role: ConnectorPrivileges | None = None  # from the same checks
    may_predate_publication: bool = False  # the idle slot may be older, but could not be decoded
    lock: Finding | None = None  # the warning that a locked table has left this sample incomplete
    why_not_checked: str = ""  # the error that has kept `problems` from being updated
    sent_tables: tuple[SentTable, ...] = ()  # without an outbox: the captured tables
    gap_table: GapTable | None = None  # None: no such table
    relay: RelaySample | None = None  # None: not looked for
    layout: ShardLayout = field(default_factory=ShardLayout)
    other_origin: str | None = None  # says that the pipeline was set up on another database
    lock_holder: LockHolder | None = None  # the session that holds the pipeline's lock
    dead_letters: GroupDeadLetters = GroupDeadLetters()
    positions: GroupPositions = GroupPositions()

    @property
    def needed_wal_bytes(self) -> int:
        """The bytes of WAL that the server must keep for its slots, crash recovery and wal_keep_size."""
        starts = [slot.restart_lsn for slot in self.slots if slot.restart_lsn is not None and not slot.lost]
        end = self.server.wal_position or 0
        oldest = min([end if self.server.redo_position is None else self.server.redo_position, *starts])
        return max(end - oldest, self.server.settings.wal_keep_bytes)

    @property
    def oldest_feedback_slot(self) -> Slot | None:
        """The physical slot that delays vacuum the most because of hot_standby_feedback, if any."""
        holding = [slot for slot in self.slots if slot.kind == "physical" and slot.xmin_age and not slot.lost]
        return max(holding, key=lambda slot: slot.xmin_age or 0, default=None)

    def slot(self, name: str) -> Slot | None:
        return next((slot for slot in self.slots if slot.name == name), None)

    def is_copy(self, slot: Slot) -> bool:
        """Return whether this is a standby, and the slot only mirrors a failover slot of the primary."""
        return self.server.in_recovery and (slot.synced or slot.failover)

    def by_relay(self, slot: str) -> bool:
        """Return whether the relay publishes the outbox."""
        relay = self.relay or RelaySample()
        evidence = PublisherEvidence(
            has_slot=self.slot(slot) is not None,
            stored=Publisher(relay.stored.publisher) if relay.stored else None,
            relay_set_up=relay.set_up,
            relay_runs=relay.workers > 0,
        )
        # A lock can hide the stored publisher, which must not turn a relay's outbox into one without a slot.
        return evidence.rows_wait_for_relay if self.lock else evidence.current is Publisher.RELAY


@dataclass(frozen=True, slots=True)
class TaskSample:
    """One task of the connector."""

    id: int
    state: str
    trace_line: str = ""  # the root cause in its stack trace
    worker: str = ""  # host:port of the worker that runs it
    exceptions: tuple[str, ...] = ()  # of its trace, outermost first, each in one line


@dataclass(frozen=True, slots=True)
class ConnectSample:
    """The state of the connector in Kafka Connect. If `state` is None, the connector does not exist."""

    state: str | None
    worker: str = ""
    tasks: tuple[TaskSample, ...] = ()
    trace_line: str = ""
    exceptions: tuple[str, ...] = ()  # of the connector's own trace
    offset_lsn: int | None = None  # None: nothing stored yet, offset_unreadable, or not offset_known
    offset_type: str | None = None
    has_offset: bool | None = None  # see `ConnectorState`
    offset_at: float | None = None  # epoch: the time that Debezium has put into the offset
    # Other connectors that are set to read the same slot, and not stopped; None: Connect did not list them.
    rivals: tuple[str, ...] | None = ()
    offset_unreadable: bool = False  # an offset is stored that holds no position
    config: Mapping[str, str] | None = None  # as it is stored, secrets masked; None: not read
    incremental_snapshot: bool = False  # under way when the offset was stored
    offset_known: bool = True  # False: no endpoint for offsets, or it fails while the connector is FAILED
    too_old: str | None = None  # a warning that the worker or Debezium is too old to be watched reliably
    used_topics: tuple[str, ...] | None = None  # None: not asked, or the worker does not track them

    @property
    def has_running_task(self) -> bool:
        return any(task.state == "RUNNING" for task in self.tasks)


@dataclass(frozen=True, slots=True)
class GroupSample:
    """A consumer group. `committed` has the offset at which it continues in each partition, if it has one."""

    name: str
    state: str  # as the broker reports it, such as STABLE; DEAD also without such a group or a coordinator
    members: int
    committed: Mapping[tuple[str, int], int]
    assigned: frozenset[str] = frozenset()  # topics that its members read, including those of other pipelines
    unread: Mapping[tuple[str, int], Unread] = field(default_factory=dict)  # see `KafkaSample.unread`
    # The topic's id for each committed offset that is only the copy of a position in a consumer's database.
    copies: Mapping[tuple[str, int], str] = field(default_factory=dict)

    @property
    def is_deployed(self) -> bool:
        """Whether a consumer is known to have used the group. If not, it may not be deployed yet."""
        return bool(self.committed) or self.state.upper() != "DEAD"

    def at_positions(
        self, saved: Sequence[SavedPosition], starts: Mapping[tuple[str, int], int]
    ) -> GroupSample:
        """Return the group with the offsets at which its consumer continues, given the saved positions.

        While the group runs, a copy may be a second behind its position. Such a copy is kept. `starts` has
        the first offset of each sampled partition.
        """
        own = [one for one in saved if one.group == self.name]
        if not own:
            return self
        if not self.committed:
            # Kafka has deleted the offsets. The group may have dropped a topic, so an expiry proves no loss.
            offsets = {(one.topic, one.partition): one.offset for one in own}
            return replace(
                self, committed={at: max(offsets[at], starts[at]) for at in offsets.keys() & starts}
            )

        positions = {(one.topic, one.partition, one.topic_id): one.offset for one in own}
        committed = dict(self.committed)
        for partition, topic_id in self.copies.items():
            position = positions.get((*partition, topic_id))
            if position is None:  # only another database has read this partition
                del committed[partition]
            elif position < committed[partition] or not self.members:
                committed[partition] = position
        return replace(self, committed=committed)

    def is_unassigned(self, topic: str) -> bool:
        """Return whether the group is running, but none of its members reads `topic`.

        The assignment is complete only while the group is stable, so this is False during a rebalance.
        """
        return self.state.upper() == "STABLE" and bool(self.assigned) and topic not in self.assigned


@dataclass(frozen=True, slots=True)
class KafkaSample:
    """End offsets of the outbox topics, and the groups that read them."""

    ends: Mapping[tuple[str, int], int]
    starts: Mapping[tuple[str, int], int]
    groups: tuple[GroupSample, ...]
    missing_topics: tuple[str, ...] = ()  # of kafka.aggregates
    heartbeat_topic: bool | None = None  # whether it exists; None: not checked, or hidden from this user
    may_create_topics: bool = True  # False: a broker reports that auto.create.topics.enable is off
    recent: Mapping[str, int] | None = None  # each topic's records of the last minute; only at the first look
    # The topics in `ends` whose growth says nothing about this publisher; None: they cannot be told apart.
    foreign_topics: frozenset[str] | None = frozenset()
    overdue_transactions: tuple[OverdueTransaction, ...] = ()

    def totals(self) -> dict[str, int]:
        """Return the sum of the end offsets of each topic."""
        totals: dict[str, int] = {}
        for (topic, _), end in self.ends.items():
            totals[topic] = totals.get(topic, 0) + end
        return totals

    def own_totals(self) -> dict[str, int] | None:
        """Return `totals` for this publisher's topics only, or None if they cannot be identified."""
        if self.foreign_topics is None:
            return None
        return {topic: end for topic, end in self.totals().items() if topic not in self.foreign_topics}

    def ranges(self, group: GroupSample) -> dict[tuple[str, int], range]:
        """Return the range of unread offsets that Kafka still retains, for each partition of the group.

        A group that has neither an assignment nor an offset in these topics is assumed to read all of them.
        """
        topics = {topic for topic, _ in self.ends}
        known = topics & (group.assigned | {topic for topic, _ in group.committed})
        return {
            partition: range(max(group.committed.get(partition, 0), self.starts.get(partition, 0)), end)
            for partition, end in self.ends.items()
            if partition[0] in known or not known
        }

    def unread(self, group: GroupSample) -> dict[tuple[str, int], Unread]:
        """Return the group's unread records per partition.

        If a partition's records were not counted, each offset is assumed to hold one record.
        """
        return {
            partition: group.unread.get(partition) or Unread(offsets.start, len(offsets))
            for partition, offsets in self.ranges(group).items()
        }


@dataclass(frozen=True, slots=True)
class DiskSample:
    """Space usage of the disk that holds the WAL. Unknown values are None."""

    free_bytes: int | None = None
    data_bytes: int | None = None  # what is in use, apart from the WAL
    problem: str | None = None  # a problem with the configured path or size


@dataclass(frozen=True, slots=True)
class Sample:
    """The state of all servers at one moment. `at` is the start of sampling, in local epoch seconds.

    A server's field is None if it was not queried, and `UnreachableSource` if the query failed.
    """

    at: float
    names: WatchedNames
    postgres: PostgresSample | UnreachableSource | None
    connect: ConnectSample | UnreachableSource | None = None
    kafka: KafkaSample | UnreachableSource | None = None
    destination: DestinationSample | UnreachableSource | None = None
    disk: DiskSample = DiskSample()
    canary_seconds: float | None = None  # from the commit of a heartbeat to Kafka; None: not measured
    heartbeat_allowed: bool | None = None  # None: not known, or no heartbeats are wanted
    why_no_heartbeat: str | None = None
    lost_heartbeat_table: str = ""  # its name, if our connector needs it and the publication lacks it
    made_by_apply: bool | None = None  # of the connector; None: not known
    why_foreign: str | None = None  # the evidence that apply did not create it
    drift: tuple[Drift, ...] = ()  # safety-related properties that differ from the definition
    reconciliation: ReconciliationStatus | None = None  # of the whole pipeline; None: it was not asked
    drift_guarded: bool = False  # apply does not change the connector, as it could be somebody else's
    other_database: str | None = None  # the evidence that this is not the pipeline's database
    identity_problem: str = ""  # why that could not be checked
    gaps: tuple[Gap, ...] | None = None  # the gaps that are known; None: those in the table

    @property
    def unreachable(self) -> tuple[UnreachableSource, ...]:
        return tuple(
            server
            for server in (self.postgres, self.connect, self.kafka, self.destination)
            if isinstance(server, UnreachableSource)
        )

    @property
    def snapshot_session(self) -> OpenTransaction | None:
        """The transaction in which the connector is taking a snapshot before it reads the slot, if any."""
        postgres, connect, names = self.postgres, self.connect, self.names
        if not isinstance(postgres, PostgresSample) or not isinstance(connect, ConnectSample):
            return None
        slot = postgres.slot(names.slot)
        if slot is None or slot.active or not connect.has_running_task:
            return None

        # The connector also opens such a transaction at every start, to read the schema of its tables.
        # `offset_type` is empty if no offset is stored, or if the worker cannot show it.
        if not View(connect.config or {}).takes_snapshot(has_offset=bool(connect.offset_type)):
            return None

        ours = [
            transaction
            for transaction in postgres.transactions
            if transaction.database == names.database
            and names.connector_user in ("", transaction.user)
            and (transaction.application or "").startswith(DEBEZIUM)
        ]
        # A parallel snapshot has several sessions. The first one lasts until the end.
        return min(ours, key=lambda one: (-(one.seconds or 0.0), one.pid or 0), default=None)
