"""Spot-check delivery: choose outbox rows, and decide whether they reached Kafka. Performs no I/O.

1. In each sample, the watch notes the end offsets of the topics.
2. In a later sample, it picks a few rows that have become visible since then. It also notes a WAL position
   that lies after their commits.
3. It searches for the rows' records, starting at the offsets from step 1. A record that is found proves that
   events arrive.
4. Once the slot and the stored offset have passed the position from step 2, Kafka has acknowledged the
   records (`lsn.flush.mode=connector` guarantees this). A row that is still not found is declared missing.

A row is not declared missing if there is another explanation for not finding its record:

- The row was already visible in step 1, so its record may lie before the start of the search.
- Retention, compaction or a topic deletion may have removed the record.
- PostgreSQL has restarted, failed over or been restored, so the row itself may be gone.
- The slot has been recreated.
- `outboxctl recover` has made the row a dead letter, which another rule reports.
- The connector is someone else's, and may put the event id in another part of the record.

Step 2 takes the rows with the largest ids. Those are the newest rows only if ids grow over time, as UUIDv7
ids do. If ids are random, or the rows cannot be read, `rules.arrival` compares row and record counts instead.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from uuid import UUID

from outbox_pipeline.servers.outbox_shape import IdKind, packed_value
from outbox_pipeline.watch.sources.recent import RecentEvent, RecentEvents
from outbox_pipeline.watch.sources.sample import ArrivalProof, KafkaSample, PostgresSample, Slot

PROBES = 8  # maximum number of rows selected per sample
PENDING = 32
KEPT_MISSING = 32
PROBE_SECONDS = 10.0  # minimum interval between selecting new rows while others are still pending
TAIL = 500  # records at the end of a partition to search for rows that may have arrived earlier
CERTAIN_SECONDS = 3.0  # after a row was not found, it is searched for in every partition for this long
NOTES = 4

Partition = tuple[str, int]
Offsets = Mapping[Partition, int]


@dataclass(frozen=True, slots=True)
class Probe:
    """The state of a search in Kafka for the record of one outbox row.

    `starts` holds the offset at which the search began in each partition. `read_to` holds the offset
    that the search has reached in each partition.
    """

    id: bytes
    aggregate_type: str
    key: bytes
    topic: str
    seen_at: float  # the sampler's wall clock
    log_end: int  # a WAL position after the row's COMMIT record
    exact: bool  # the row became visible after `starts` was recorded, so it can be proven missing
    starts: Mapping[int, int]
    read_to: Mapping[int, int] = field(default_factory=dict)
    absent_since: float | None = None  # when a search first failed to find the acknowledged row
    concluded: bool = False  # it counts as missing until it is published again

    @property
    def everywhere(self) -> bool:
        """Whether to search all partitions for this row, not only the one to which its key hashes.

        This becomes true when the connector has confirmed the row, but a search has not found its record.
        """
        return self.absent_since is not None

    def start(self, partition: int) -> int:
        """Return the offset in `partition` from which to search for this outbox row's Kafka record."""
        return self.read_to.get(partition, self.starts.get(partition, 0))


@dataclass(frozen=True, slots=True)
class Searched:
    """The result of one search in Kafka, with the event ids grouped by outcome."""

    found: frozenset[bytes] = frozenset()
    complete: frozenset[bytes] = frozenset()  # not found although everything up to the end was read
    untraceable: frozenset[bytes] = frozenset()  # the record may have been removed
    read_to: Mapping[bytes, Mapping[int, int]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ProofState:
    """The state that the delivery check carries from one sample to the next. It starts out empty."""

    history: tuple[object, ...] = ()  # the server's system identifier, timeline and start time
    slot: bool = False
    seen: RecentEvents | None = None  # of the previous sample
    noted: tuple[tuple[float, Offsets], ...] = ()  # (monotonic time, ends), oldest first
    pending: tuple[Probe, ...] = ()
    missing: tuple[Probe, ...] = ()
    probed_at: float | None = None
    proven: int = 0
    missed: int = 0
    proven_at: float | None = None
    found_types: frozenset[str] = frozenset()  # aggregate types of which a row was found
    unfound_types: frozenset[str] = (
        frozenset()
    )  # aggregate types whose newest row was confirmed but is not among the latest records


def watch_for(
    state: ProofState,
    postgres: PostgresSample,
    kafka: KafkaSample,
    slot: Slot | None,
    *,
    at: float,
    topic_of: Callable[[str], str],
    exact: bool,
) -> ProofState:
    """Choose a few new outbox rows to search for in Kafka, and return `state` with those rows added.

    Rows chosen earlier are dropped if they can no longer be checked, for example after a failover or a topic
    deletion. `topic_of` maps an aggregate type to its topic.

    Pass `exact=False` if it is uncertain where the connector puts its records. The chosen rows are then never
    declared missing.
    """
    state = _of_these_topics(_of_this_history(state, postgres, slot), kafka.ends)
    state = _without_dead_letters(state, postgres)
    recent = postgres.recent
    if recent is None or slot is None or slot.lost or postgres.server.in_recovery:
        return replace(state, seen=None)
    fresh = _fresh(state, kafka, recent, at, topic_of, exact)
    noted = state.noted
    if kafka.ends_at is not None:
        noted = (*noted, (kafka.ends_at, dict(kafka.ends)))[-NOTES:]
    return replace(
        state,
        seen=recent,
        noted=noted,
        pending=(*state.pending, *fresh),
        probed_at=at if fresh else state.probed_at,
    )


def _of_this_history(state: ProofState, postgres: PostgresSample, slot: Slot | None) -> ProofState:
    server = postgres.server
    history = (server.system_identifier, server.timeline, server.started_at)
    present = replace(state, history=history, slot=slot is not None)
    if not state.history:
        return present
    backwards = state.seen and postgres.recent and postgres.recent.log_end < state.seen.log_end
    if history[:2] != state.history[:2] or backwards:
        return ProofState(history=history, slot=slot is not None, proven=state.proven, missed=state.missed)
    if history != state.history or (state.slot and slot is None):
        return replace(present, seen=None, noted=(), pending=())
    return present


def _without_dead_letters(state: ProofState, postgres: PostgresSample) -> ProofState:
    if postgres.relay is None or postgres.recent is None:
        return state
    kind, ids = postgres.recent.id_kind, postgres.relay.dead_letter_ids
    dead = {packed_value(kind, UUID(one) if kind is IdKind.UUID else one) for one in ids}
    return replace(
        state,
        pending=tuple(probe for probe in state.pending if probe.id not in dead),
        missing=tuple(probe for probe in state.missing if probe.id not in dead),
    )


def deleted_topics(state: ProofState, ends: Offsets) -> set[str]:
    """Return the topics deleted since the previous sample: their end offsets are gone or went down."""
    before = state.noted[-1][1] if state.noted else {}
    return {part[0] for part, end in before.items() if ends.get(part, -1) < end}


def _of_these_topics(state: ProofState, ends: Offsets) -> ProofState:
    """Return `state` without the offsets that it has saved for topics that were since deleted.

    A topic counts as deleted even if it has been recreated. A recreated topic starts again at offset
    0, so a search from the saved offsets would skip records.
    """
    deleted = deleted_topics(state, ends)
    if not deleted:
        return state
    return replace(
        state,
        noted=(),
        pending=tuple(probe for probe in state.pending if probe.topic not in deleted),
        missing=tuple(
            replace(probe, starts={}, read_to={}) if probe.topic in deleted else probe
            for probe in state.missing
        ),
    )


def _fresh(
    state: ProofState,
    kafka: KafkaSample,
    recent: RecentEvents,
    at: float,
    topic_of: Callable[[str], str],
    exact: bool,
) -> list[Probe]:
    """Pick a few newly visible outbox rows, and return a `Probe` for finding each one in Kafka.

    A probe normally searches from the end offsets that the topic had before the row became visible.
    Just after startup, these offsets are unknown, so the probe searches only the last TAIL records of
    a partition. That search can overlook an older record, so it never reports a row as missing.

    With `exact=False`, no probe ever reports its row as missing.
    """
    room = min(PROBES, PENDING - len(state.pending))
    waited = state.probed_at is None or at - state.probed_at >= PROBE_SECONDS
    if room <= 0 or (state.pending and not waited):
        return []
    before = state.seen
    ends: Offsets | None = None
    events: Sequence[RecentEvent] = recent.events
    if before is not None:
        ends = next((noted for read, noted in reversed(state.noted) if read < before.asked_at), None)
        seen = before.visibility
        events = [event for event in reversed(recent.events) if not seen.saw(event.xid)]
        if ends is None and state.proven_at is None:
            events = recent.events
    known = {probe.id for probe in (*state.pending, *state.missing)}
    chosen = diverse([event for event in events if event.id not in known], room)
    tail = {part: max(kafka.starts.get(part, 0), end - TAIL) for part, end in kafka.ends.items()}
    starts = tail if ends is None else ends
    return [
        Probe(
            id=event.id,
            aggregate_type=event.aggregate_type,
            key=event.key,
            topic=(topic := topic_of(event.aggregate_type)),
            seen_at=at,
            log_end=recent.log_end,
            exact=exact and ends is not None,
            starts={number: offset for (name, number), offset in starts.items() if name == topic},
        )
        for event in chosen
    ]


def diverse(events: Sequence[RecentEvent], room: int) -> list[RecentEvent]:
    """Choose up to `room` events, covering as many different aggregate types as possible."""
    chosen: list[RecentEvent] = []
    rest: list[RecentEvent] = []
    types: set[str] = set()
    for event in events:
        (rest if event.aggregate_type in types else chosen).append(event)
        types.add(event.aggregate_type)
    return [*chosen, *rest][:room]


def wanted(state: ProofState) -> tuple[Probe, ...]:
    """Return the outbox rows that the delivery spot check should search for in Kafka.

    The result includes pending rows and rows already reported as missing. A missing row is searched
    for again because it may have been republished.
    """
    return (*state.pending, *state.missing)


def conclude(state: ProofState, searched: Searched, confirmed: int | None, at: float) -> ProofState:
    """Apply a search result to `state`, marking each outbox row as found, still awaited, or missing.

    `confirmed` is the WAL position up to which Kafka had acknowledged all records when the search began. Only
    a row committed before that position can be declared missing. If `confirmed` is None, no row can.
    """
    pending, missing, found = [], [], 0
    found_types, unfound_types = set(state.found_types), set(state.unfound_types)
    for probe in (_read_on(probe, searched) for probe in state.pending):
        if probe.id in searched.found:
            found += 1
            found_types.add(probe.aggregate_type)
            continue
        if probe.id in searched.untraceable:
            continue
        due = confirmed is not None and confirmed >= probe.log_end and probe.id in searched.complete
        if not due:
            pending.append(probe)
        elif not probe.exact:
            unfound_types.add(probe.aggregate_type)
        elif probe.absent_since is None:
            pending.append(replace(probe, absent_since=at))
        elif at - probe.absent_since >= CERTAIN_SECONDS:
            missing.append(replace(probe, concluded=True))
        else:
            pending.append(probe)
    kept = [_read_on(probe, searched) for probe in state.missing if probe.id not in searched.found]
    again = len(state.missing) - len(kept)
    return replace(
        state,
        pending=tuple(pending),
        missing=_oldest_and_newest([*kept, *missing]),
        proven=state.proven + found,
        missed=state.missed + len(missing),
        proven_at=at if found or again else state.proven_at,
        found_types=frozenset(found_types),
        unfound_types=frozenset(unfound_types - found_types),
    )


def _oldest_and_newest(missing: Sequence[Probe]) -> tuple[Probe, ...]:
    """Return at most KEPT_MISSING of the rows that are missing from Kafka: the oldest and the newest.

    The watch keeps searching Kafka for these rows, to detect when `outboxctl recover` has republished
    them. That command starts with the oldest rows, so tracking only those would report success too
    early.
    """
    half = KEPT_MISSING // 2
    return (*missing[:half], *missing[half:][-half:])


def earlier_places(before: ProofState, after: ProofState) -> list[Probe]:
    """Prepare a second search of Kafka for outbox rows that the first search did not find.

    Returns the rows that `after` lists as missing but `before` does not. The new search for each row
    starts up to TAIL offsets earlier than the first search did.

    The first search can start too late, because a row can reach Kafka before it is visible in
    PostgreSQL. This happens while a commit waits for a synchronous standby: the connector has already
    received the transaction, but other sessions cannot see it yet (measured on PostgreSQL 18).
    """
    known = {probe.id for probe in before.missing}
    return [
        replace(probe, read_to={number: max(0, start - TAIL) for number, start in probe.starts.items()})
        for probe in after.missing
        if probe.id not in known
    ]


def _read_on(probe: Probe, searched: Searched) -> Probe:
    read = searched.read_to.get(probe.id)
    return replace(probe, read_to={**probe.read_to, **read}) if read else probe


def summary(state: ProofState, topics: Collection[str], *, readable: bool) -> ArrivalProof:
    """Summarize which outbox rows were found in Kafka, are still awaited, or are missing.

    `topics` lists the topics that exist. `readable` says whether the newest outbox rows could be read, and is
    copied to the result.
    """
    late = [probe for probe in state.pending if probe.exact or state.proven_at is None]
    first = {probe.aggregate_type for probe in state.pending if not probe.exact}
    return ArrivalProof(
        readable=readable,
        ordered=_ordered(state.seen),
        proven=state.proven,
        proven_at=state.proven_at,
        pending=len(late),
        pending_since=min((probe.seen_at for probe in late), default=None),
        unfound_types=tuple(sorted((first | state.unfound_types) - state.found_types)),
        missing=len(state.missing),
        missed=state.missed,
        missing_since=min((probe.seen_at for probe in state.missing), default=None),
        missing_until=max((probe.seen_at for probe in state.missing), default=None),
        missing_types=tuple(sorted({probe.aggregate_type for probe in state.missing})),
        missing_topics=tuple(sorted({probe.topic for probe in state.missing} - set(topics))),
    )


def _ordered(seen: RecentEvents | None) -> bool:
    """Return whether the sampled rows have ids that sort by creation time."""
    return seen is not None and seen.ordered
