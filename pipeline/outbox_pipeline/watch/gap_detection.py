"""Detect gaps, which are periods whose outbox rows may not have reached Kafka. Performs no I/O.

A gap begins when a sample shows that rows are being skipped, and ends when a later sample shows that the
cause is gone. A gap can also begin and end between two samples. This happens when a publication or topic is
recreated, or when the slot or the stored offset is moved while the connector is not running.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from outbox_connectors.findings import Severity
from outbox_pipeline.ids.gaps import Gap, GapCode
from outbox_pipeline.servers import lsn
from outbox_pipeline.servers.positions import PositionCode
from outbox_pipeline.watch.facts import Facts
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.rules import slot as rules
from outbox_pipeline.watch.rules.live_shards import others_are_live
from outbox_pipeline.watch.rules.slot_and_offset import position, seen_before
from outbox_pipeline.watch.sources.sample import ConnectSample, PostgresSample

# A session may report the rows that it has inserted up to ten seconds late (PostgreSQL, pgstat.c).
COUNTED_SECONDS = 15.0
STILL_SECONDS = 10.0  # an offset that changes after this much idle time was not moved by its connector
_COUNTABLE = frozenset({GapCode.PUBLICATION_MISSING, GapCode.TABLE_NOT_PUBLISHED, GapCode.PUBLICATION_REMADE})


@dataclass(frozen=True, slots=True)
class GapChanges:
    """Updates to the list of gaps. A gap is a period whose outbox rows may not have reached Kafka.

    - `begun`: gaps that have just started.
    - `ended`: gaps that have just finished.
    - `added`: gaps that were already over when they were detected.
    - `settled`: finished gaps with their final row count. A gap that seems empty is counted again a little
      later, because inserts reach PostgreSQL's statistics late.
    """

    begun: tuple[Gap, ...] = ()
    ended: tuple[Gap, ...] = ()
    added: tuple[Gap, ...] = ()
    settled: tuple[Gap, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.begun or self.ended or self.added or self.settled)


def changes(facts: Facts, known: Sequence[Gap]) -> GapChanges:
    """Work out which gaps have begun or ended, by comparing the current sample with the `known` gaps.

    A gap is a period whose outbox rows may not have reached Kafka.
    """
    postgres = facts.postgres
    if postgres is None or postgres.server.in_recovery or facts.is_copy or facts.names.exchange:
        return GapChanges()
    if others_are_live(facts):
        return GapChanges()
    at = postgres.server.clock
    present = dict(_present(facts, postgres))
    under_way = {gap.code: gap for gap in known if gap.ended_at is None}
    over = [gap for code, gap in under_way.items() if code not in present and _judged(facts, gap)]
    explained = present or any(not gap.empty for gap in known)
    added = [*_between(facts, postgres, under_way), *([] if explained else _not_arrived(facts, postgres))]
    return GapChanges(
        begun=tuple(_begun(facts, code, cause) for code, cause in present.items() if code not in under_way),
        ended=tuple(replace(gap, ended_at=at, events=gap.rows_until(facts.present.inserted)) for gap in over),
        added=tuple(gap for gap in added if not gap.empty),
        settled=tuple(
            replace(gap, events=gap.rows_until(facts.present.inserted))
            for gap in known
            if gap.empty and gap.ended_at is not None and at - gap.ended_at >= COUNTED_SECONDS
        ),
    )


def _present(facts: Facts, postgres: PostgresSample) -> list[tuple[GapCode, str]]:
    """Return a (code, cause) pair for each reason why rows are currently being skipped."""
    names, slot, found = facts.names, facts.slot, []
    live = slot is not None and not slot.lost
    if live and rules.publication_missing(facts) is not None:
        found.append((GapCode.PUBLICATION_MISSING, f"publication {names.publication} was missing"))
    elif live and rules.table_not_published(facts) is not None:
        cause = f"publication {names.publication} did not publish every row of {names.table}"
        found.append((GapCode.TABLE_NOT_PUBLISHED, cause))
    elif live and postgres.outbox is None:  # the connector skips the rows of a renamed table
        found.append((GapCode.TABLE_NOT_PUBLISHED, f"table {names.table} was missing or renamed"))
    if slot is None and _had_slot(facts):
        found.append((GapCode.SLOT_MISSING, f"slot {names.slot} did not exist"))
    if slot is not None and slot.lost:
        found.append((GapCode.SLOT_LOST, f"slot {names.slot} was lost"))
    diverged = (PositionCode.OFFSET_AHEAD_OF_SLOT, PositionCode.HISTORY_DIVERGED)
    if any(position(facts, code) is not None for code in diverged):
        stored = lsn.text(facts.present.offset or 0)
        found.append(
            (GapCode.HISTORY_DIVERGED, f"the stored offset {stored} was from before a restore or failover")
        )
    behind = position(facts, PositionCode.OFFSET_BEHIND_SLOT)
    if behind is not None and behind.severity is Severity.CRITICAL:
        found.append((GapCode.OFFSET_BEHIND, "the stored offset was older than the slot's oldest WAL"))
    return found


def _had_slot(facts: Facts) -> bool:
    connect = facts.connect
    return seen_before(facts) or (connect is not None and connect.offset_lsn is not None)


def _judged(facts: Facts, gap: Gap) -> bool:
    """Return whether `facts` has enough information to tell if `gap` has ended.

    A gap is a period in which events may have been lost. Its end can be detected only if the
    replication slot exists and is not invalidated. If a wrong connector offset caused the gap, `facts`
    must also include an answer from Kafka Connect.
    """
    slot = facts.slot
    if gap.code in (GapCode.HISTORY_DIVERGED, GapCode.OFFSET_BEHIND):
        return slot is not None and not slot.lost and facts.connect is not None
    return slot is not None and not slot.lost


def _begun(facts: Facts, code: GapCode, cause: str) -> Gap:
    last = _last_seen(facts)
    return Gap(
        code,
        cause,
        _server_time(facts, last) if last else None,
        None,
        last.inserted if last and code in _COUNTABLE else None,
        position=facts.present.offset if code == GapCode.HISTORY_DIVERGED else None,
    )


def _last_seen(facts: Facts) -> Point | None:
    """Return the latest past sample that has data from PostgreSQL, or None if there is none."""
    return next((point for point in reversed(facts.sample_past) if point.wal is not None), None)


def _server_time(facts: Facts, point: Point) -> float:
    """Return when the sample `point` was taken, according to the database server's clock."""
    assert facts.postgres is not None  # checked by `changes`
    return point.at + facts.postgres.server.clock - facts.sample.at


def _between(facts: Facts, postgres: PostgresSample, under_way: dict[str, Gap]) -> list[Gap]:
    """List the gaps that began and ended between two consecutive samples of the servers.

    A gap is a period in which events may have been lost, for example because a topic was recreated.
    `under_way` holds the gaps that were detected earlier; they are not reported again.
    """
    found = (
        _remade(facts, postgres, under_way),
        _slot_moved(facts),
        _offset_moved(facts),
        _topic_remade(facts, postgres),
    )
    return [gap for gap in found if gap is not None]


def _remade(facts: Facts, postgres: PostgresSample, under_way: dict[str, Gap]) -> Gap | None:
    """Detect whether the publication was dropped and recreated between the last two samples.

    Returns a Gap (a period in which events may have been lost) if it was, and None otherwise.
    """
    last, live = _last_seen(facts), postgres.publication
    if last is None or live is None or live.oid is None or facts.slot is None:
        return None
    if last.publication in (None, live.oid) or GapCode.PUBLICATION_MISSING in under_way:
        return None
    cause = f"publication {facts.names.publication} was recreated"
    gap = Gap(
        GapCode.PUBLICATION_REMADE,
        cause,
        _server_time(facts, last),
        postgres.server.clock,
        last.inserted,
    )
    return replace(gap, events=gap.rows_until(facts.present.inserted))


def _slot_moved(facts: Facts) -> Gap | None:
    """Return a gap if someone recreated or advanced the slot, so that the connector will skip rows.

    The sign is an inactive slot whose position has moved beyond Connect's stored offset. The connector's own
    progress can briefly look the same, until the stored offset catches up. So the gap is returned only if the
    offset is still behind one sample later.
    """
    points = [point for point in facts.points if point.confirmed is not None]
    if len(points) < 3 or any(point.pid is not None for point in points[-3:]):
        return None
    before, after = points[-3].confirmed, points[-2].confirmed
    offset = facts.present.offset
    if before is None or after is None or after <= before or offset is None or offset >= after:
        return None
    return Gap(
        GapCode.SLOT_MOVED,
        f"slot {facts.names.slot} was moved from {lsn.text(max(before, offset))} to {lsn.text(after)} "
        "without its connector",
        _server_time(facts, points[-3]),
        _server_time(facts, points[-2]),
    )


def _offset_moved(facts: Facts) -> Gap | None:
    """Detect that a stopped connector's offset was moved past the slot's confirmed position.

    Returns the period in which outbox rows may have been skipped as a result, or None.
    """
    connect, slot, now = facts.connect, facts.slot, facts.present
    if not _stopped(connect) or slot is None or slot.confirmed_lsn is None or now.offset is None:
        return None
    still = _still_points(facts.past)
    if not still or still[0].at > facts.sample.at - STILL_SECONDS:
        return None
    before = still[-1].offset
    if before is None or now.offset <= max(before, slot.confirmed_lsn):
        return None
    return Gap(
        GapCode.OFFSET_MOVED,
        f"the stored offset was moved by hand from {lsn.text(before)} to {lsn.text(now.offset)}",
        _server_time(facts, still[-1]),
        facts.postgres.server.clock if facts.postgres else None,
    )


def _topic_remade(facts: Facts, postgres: PostgresSample) -> Gap | None:
    """Return a Gap (a period of possible event loss) if a topic was deleted and recreated.

    This is detected by a drop in the topics' end offsets, which retention never causes. If a deleted
    topic has not been recreated, a different check reports it.
    """
    now = facts.present
    earlier = (point for point in reversed(facts.past) if point.produced is not None)
    before = next((point for point in earlier if point.topics == now.topics), None)
    if before is None or now.produced is None or now.produced >= (before.produced or 0):
        return None
    topics = ", ".join(now.topics)
    return Gap(
        GapCode.TOPIC_REMADE,
        f"a topic was deleted with its records and recreated ({topics})",
        None,
        postgres.server.clock,
    )


def _not_arrived(facts: Facts, postgres: PostgresSample) -> list[Gap]:
    """Report a gap (a period of possible event loss) if a spot check found rows missing from Kafka.

    A spot check covers only a few outbox rows, so more rows may be missing. The gap therefore stays
    open until an audit has found all of its events.
    """
    proof = facts.sample.proof
    if proof is None or proof.missing_until is None:
        return []
    ended_at = proof.missing_until + postgres.server.clock - facts.sample.at
    return [Gap(GapCode.NOT_ARRIVED, "confirmed events did not arrive in their topics", None, ended_at)]


def _stopped(connect: ConnectSample | None) -> bool:
    return connect is not None and connect.state == "STOPPED" and not connect.tasks


def _still_points(past: Sequence[Point]) -> list[Point]:
    """Return the samples at the end of `past` during which the connector was at a standstill.

    A standstill means that no process was using the slot and that the connector's stored offset did
    not change.
    """
    known = [point for point in past if point.offset is not None and point.confirmed is not None]
    if not known or known[-1].pid is not None:
        return []
    still = [known[-1]]
    for later, earlier in pairwise(reversed(known)):
        if earlier.pid is not None or earlier.offset != later.offset:
            break
        still.insert(0, earlier)
    return still
