"""Choose outbox rows to look up in Kafka, and decide whether they were delivered. Performs no I/O.

Each sample picks a few rows that have just become visible, and notes a WAL position after their commits. The
search for their records starts at the end offsets that the topics had before the rows were visible. A row
that is found proves that events arrive.

Once the slot and the stored offset have passed the noted WAL position, Kafka has acknowledged the records
(`lsn.flush.mode=connector` guarantees this, even after retries). A row that is still not found is missing.

A row is declared missing only if that is certain. The following rows are therefore never declared missing:

- Rows of open or rolled-back transactions. The watch cannot see them.
- Rows that were already visible when the end offsets were noted. This affects the first sample, and
  subtransactions that were open at that moment.
- Rows whose records may have been removed by retention, compaction or a topic deletion. One sign is that the
  starting offset is now outside the partition. Another is a hole in the offsets together with a later record
  that has the same key.
- Rows from before a failover, a restore, a new slot or a restart. A restart can lose an asynchronous commit.
- Rows of a connector that `outboxctl apply` did not create. Its records may carry their ids elsewhere.

The newest rows are found through the primary key, which works if the ids are UUIDv7. With random ids, the
rows with the largest ids are rarely new, so only row and record counts can be compared (`rules.arrival`). The
same applies if rows cannot be read or are deleted immediately.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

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
    """An outbox row whose record is being searched for in Kafka.

    `starts` maps each partition to the offset where the search began, and `read_to` to the offset reached.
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
        """Whether to search all partitions for this row, not only the one that its key maps to.

        This is true once a search has failed to find the row although its delivery was confirmed.
        """
        return self.absent_since is not None

    def start(self, partition: int) -> int:
        """Return the offset at which the search of `partition` starts or resumes."""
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
    """Choose a few newly visible outbox rows to search for in Kafka, and add them to the returned state.

    Rows chosen earlier are dropped if they can no longer be checked, for example after a failover or a topic
    deletion. `topic_of` maps an aggregate type to its topic. If `exact` is False, the new rows can prove that
    events arrive, but they are never reported as missing.
    """
    state = _of_these_topics(_of_this_history(state, postgres, slot), kafka.ends)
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


def deleted_topics(state: ProofState, ends: Offsets) -> set[str]:
    """Return the topics deleted since the previous sample: their end offsets are gone or went down."""
    before = state.noted[-1][1] if state.noted else {}
    return {part[0] for part, end in before.items() if ends.get(part, -1) < end}


def _of_these_topics(state: ProofState, ends: Offsets) -> ProofState:
    """Forget the offsets of topics that were deleted, even if they have been recreated.

    A recreated topic starts again at offset 0, so searching from the old offsets would skip records.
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
    """Choose a few outbox rows that became visible since the previous sample, to search for in Kafka.

    In the first sample, the newest rows are chosen instead. A row can later be declared missing only if
    Kafka's end offsets were noted before it became visible. Passing `exact=False` rules that out for all
    rows.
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
    """Choose up to `room` events: first one of each aggregate type, then the others."""
    chosen: list[RecentEvent] = []
    rest: list[RecentEvent] = []
    types: set[str] = set()
    for event in events:
        (rest if event.aggregate_type in types else chosen).append(event)
        types.add(event.aggregate_type)
    return [*chosen, *rest][:room]


def wanted(state: ProofState) -> tuple[Probe, ...]:
    """Return the outbox rows to search for in Kafka: those still awaited and those declared missing.

    Missing rows are included because they may have been republished.
    """
    return (*state.pending, *state.missing)


def conclude(state: ProofState, searched: Searched, confirmed: int | None, at: float) -> ProofState:
    """Return the state updated with a search result: each outbox row is found, still awaited, or missing.

    A row can be declared missing only if it was committed before `confirmed`. That is the WAL position up to
    which Kafka had acknowledged all records when the search began, or None if it is unknown.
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
    """Shorten the list of rows missing from Kafka to KEPT_MISSING, keeping the oldest and the newest.

    A recovery republishes the oldest rows first. Without the newest rows, it would look complete too early.
    """
    half = KEPT_MISSING // 2
    return (*missing[:half], *missing[half:][-half:])


def earlier_places(before: ProofState, after: ProofState) -> list[Probe]:
    """Prepare a second search, in older Kafka records, for outbox rows that were just declared missing.

    These are the rows that are missing in the state `after` but not in `before`. The second search starts up
    to TAIL offsets earlier than the first.

    It is needed because a record can reach Kafka before its row is visible. This happens while a commit waits
    for a synchronous standby: the slot has already received the transaction, but other sessions cannot see it
    yet (measured on PostgreSQL 18).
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
