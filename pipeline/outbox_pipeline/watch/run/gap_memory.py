"""Record losses for which the affected events cannot be identified afterwards.

Once a broken slot or publication has been repaired, nothing in PostgreSQL shows that it skipped changes. If
the outbox keeps its rows, the reconciliation finds the lost events by looking for each row in Kafka. That is
impossible for a connector without an outbox, and for an outbox whose rows may be deleted. For these pipelines
the watch stores the fault itself, as a *gap*, and reports the gap until it is closed.

A gap is stored in the gap table next to the outbox (see `servers.state.gap_table`). If that table is missing
or may not be written, the gap is stored in a local file (see `past.gap_files`).
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace

import psycopg
from confluent_kafka import KafkaException

from outbox_connectors.definition import Capture, Definition, RowPolicy
from outbox_connectors.errors import OutboxError
from outbox_connectors.findings import Finding, FindingKind, Severity
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader
from outbox_pipeline.servers.postgres import lsn
from outbox_pipeline.servers.state import gap_table
from outbox_pipeline.servers.state.format_number import UnknownFormat
from outbox_pipeline.servers.state.gap_table import ExpiredRecords, Gap
from outbox_pipeline.servers.state.scope import LossKind, ScopePart
from outbox_pipeline.watch.assessment import findings_of
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.past.arrivals import written_off
from outbox_pipeline.watch.past.gap_files import GapFiles
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.rules import declared, delivery
from outbox_pipeline.watch.rules.arrivals import NO_RECORDS, gap_of_skipped_rows
from outbox_pipeline.watch.rules.relay import relayed
from outbox_pipeline.watch.rules.slot_and_offset import reader_passed_offset, seen_before
from outbox_pipeline.watch.run.unread_expiry import UnreadExpiry
from outbox_pipeline.watch.sources.kafka import NO_GROUP

APPLICATION_NAME = "outboxctl gaps"
SLOT_RECREATED = "slot_recreated"
_STORED_LOCALLY = sentence(
    "a loss of events is recorded only on this machine, because it could not be stored in the database. To "
    "accept the loss, run {} on this machine, as the same user and with the same definition file or "
    "connection options",
    outboxctl("write-off"),
)


def present_gaps(facts: Facts, *, compared: bool) -> list[Gap]:
    """Return a gap for each fault that is making the connector skip rows at present. Performs no I/O.

    `compared` is True if the reconciliation looks for every row in Kafka. In that case, skipped rows need no
    gap. The exception is a stored offset from before a database restore, because that fault cannot be
    detected once the WAL has grown past that offset.
    """
    offset = facts.present.offset
    has_run = facts.slot is not None or offset is not None or seen_before(facts)
    if facts.postgres is None or facts.read_elsewhere or relayed(facts) or not has_run:
        return []

    critical = [finding for finding in findings_of(facts) if finding.severity is Severity.CRITICAL]
    gaps = []
    if not compared:
        gaps = [_gap_of(facts, finding) for finding in critical if _skips(facts, finding)]
    if any(finding.code == "history_diverged" for finding in critical):
        cause = f"the stored offset {lsn.text(offset or 0)} was from before a restore or failover"
        gaps.append(Gap("history_diverged", cause, position=offset))
    return gaps


def _skips(facts: Facts, finding: Finding) -> bool:
    """Return whether the fault in `finding` loses rows, rather than only delaying them."""
    if finding.code == "offset_behind_slot" and reader_passed_offset(facts):
        return False
    if finding.kind is FindingKind.STOPS:
        return False  # the task fails, and the slot keeps the rows
    return bool(declared()[finding.code].gap)


def _gap_of(facts: Facts, finding: Finding) -> Gap:
    names = replace(facts.names, table=str(finding.evidence.get("tables", facts.names.table)))
    return Gap(finding.code, declared()[finding.code].gap.format(names))


def recreated_slot(facts: Facts, since: float) -> Gap | None:
    """Return a gap if the slot was dropped and created again between the last two samples. No I/O.

    The earlier sample is ignored if it was taken before the epoch time `since`.

    Slots have no unique identifier, so a recreated slot soon looks like the old one. However, its count of
    decoded transactions (total_txns) restarts at zero. The only other cause of that is a statistics reset,
    for example after a crash. A new slot is not detected if its count has already overtaken the old value.
    """
    now = facts.present
    before = next((point for point in reversed(facts.sample_past) if point.wal is not None), None)

    if before is None or before.at < since or before.total_txns is None or now.total_txns is None:
        return None
    if (before.cluster, before.counted_since) != (now.cluster, now.counted_since) or facts.read_elsewhere:
        return None
    if now.total_txns >= before.total_txns:
        return None
    return Gap(SLOT_RECREATED, f"slot {facts.names.slot} was dropped and created again")


class GapMemory:
    """Detects and stores the gaps of one slot.

    If a gap cannot be written to the gap table or to a file, it is kept in memory until the process exits.
    """

    def __init__(self, definition: Definition, *, store: bool = True) -> None:
        """With `store=False` nothing is written to the database; gaps are still written to files."""
        self._definition, self._store = definition, store
        self._files = GapFiles.of(os.environ, definition)
        self._unstored: dict[str, Gap] = {}
        self._present: set[str] = set()  # the codes of the faults at the last sample
        # The (gap code, new server) pairs for which Kafka has shown that the topics are older than the gap.
        self._outliving: set[tuple[str, str]] = set()
        self._expiry = UnreadExpiry(definition)
        self._compared = definition.ownership.has_outbox and definition.outbox.rows is RowPolicy.KEPT

    def record_gaps(self, facts: Facts) -> Facts:
        """Store any gaps that `facts` reveals, and return `facts` with all open gaps added to the sample.

        This may commit to the gap table, write and remove local files, and query Kafka. Lost rows that were
        written off on this machine are removed from the `arrivals` of the result.
        """
        database, status = facts.postgres, facts.sample.reconciliation
        # While the outbox table is absent, keep the last answer: a renamed table's rows are compared later.
        if database is not None and database.outbox is not None:
            self._compared = status is not None and not status.unavailable and status.kept_since is not None

        in_table = {}
        if database and database.gap_table:
            in_table = {gap.code: gap for gap in database.gap_table.open}
        on_machine = {gap.code: gap for gap in self._files.read()}

        # Forget the local gaps that are now in the gap table, and the gaps that no longer apply.
        for gap in [*on_machine.values(), *self._unstored.values()]:
            is_settled = _is_covered(gap, in_table.get(gap.code)) or _is_decided(facts, gap)
            if is_settled or self._check_servers_discarded(facts, gap):
                self._unstored.pop(gap.code, None)
                if self._remove_file(gap):
                    on_machine.pop(gap.code, None)

        # A local gap that is newer than the table's gap with the same code is a separate loss. It either
        # updates the table's gap or is reported separately, so that an earlier write-off command cannot
        # accept it.
        later = []
        for gap in [gap for gap in on_machine.values() if gap.code in in_table]:
            if self._may_write_table(facts) and self._hand_over(gap):
                del on_machine[gap.code]
            else:
                later.append(gap)

        known = on_machine | in_table
        accepted = self._files.read_written_off()
        facts = replace(facts, arrivals=written_off(facts.arrivals, accepted))
        self._note_faults(facts, known, accepted)
        self._note_expired(facts, known)
        known |= self._unstored

        notes = facts.notes
        if on_machine and facts.names.capture is Capture.OUTBOX:
            notes += (str(_STORED_LOCALLY),)
        try:
            known |= self._store_unstored(facts)
        except OSError as error:
            problem = f"{self._files.folder} cannot be written ({error.strerror})"
            remedy = "Set XDG_STATE_HOME to a writable directory"
            notes += (f"{problem}, so the loss of events will be forgotten when this process ends. {remedy}",)

        gaps = (*known.values(), *(gap for gap in later if known.get(gap.code) == in_table[gap.code]))
        return replace(facts, notes=notes, sample=replace(facts.sample, gaps=gaps))

    def _remove_file(self, gap: Gap) -> bool:
        """Try to remove a gap's file. Return False if it has an unknown format, or holds a newer gap."""
        try:
            return self._files.remove(gap) is None
        except OSError:
            return True
        except UnknownFormat:
            return False

    def _hand_over(self, gap: Gap) -> bool:
        """Move a gap from its file to `_unstored`, and return whether that was possible."""
        with suppress(OSError, UnknownFormat):
            if self._files.remove(gap) is None:
                self._unstored[gap.code] = gap
                return True
        return False

    def _may_write_table(self, facts: Facts) -> bool:
        table = facts.postgres.gap_table if facts.postgres else None
        return table is not None and table.writable and self._store and not facts.sample.why_foreign

    def _check_servers_discarded(self, facts: Facts, gap: Gap) -> bool:
        """Return whether the database and the topics have both been replaced since a gap occurred.

        A new PostgreSQL server alone is not enough: after an upgrade or a move, the old topics still lack the
        events. Kafka may be queried for the age of the topics. If the age cannot be determined, the result is
        False, so the gap stays open.
        """
        server, kafka, connect = facts.present.system_identifier, facts.kafka, facts.connect
        if server is None or gap.server in (None, server) or gap.seen_at is None:
            return False
        if kafka is None or connect is None or (gap.code, server) in self._outliving:
            return False

        written = [partition for partition, end in kafka.ends.items() if end]
        if not written:  # the topics are empty or gone, unless Kafka merely hides them from this user
            return bool(kafka.ends) or (connect.offset_lsn is None and not connect.used_topics)

        try:
            reader = OffsetReader(self._definition.kafka, NO_GROUP)
            first_since_gap = reader.read_offsets(written, int(gap.seen_at * 1000))
        except (OutboxError, KafkaException):
            return False

        # The topics are newer than the gap only if, in every partition, the first later record has offset 0.
        if any(first_since_gap.values()):
            self._outliving.add((gap.code, server))
        return all(first_since_gap.get(partition) == 0 for partition in written)

    def _note_faults(self, facts: Facts, known: dict[str, Gap], accepted: list[ScopePart]) -> None:
        """Add a gap to `_unstored` for each fault that has appeared since the last sample.

        A fault that persists from one sample to the next is not added again while its gap is open. A fault is
        treated as a new loss if it recurs, or if it is present in the first sample of this process. Its gap
        then gets a new id, so that an earlier `write-off` command cannot accept a loss that nobody has seen.

        `known` holds the stored gaps by code. `accepted` holds the scopes of the write-offs on this machine.
        """
        gaps = present_gaps(facts, compared=self._compared)
        # The slot of an outbox is recreated by outboxctl recover, which records a gap itself.
        if facts.names.capture is not Capture.OUTBOX:
            # Another process may have reported the new slot since our last sample. If that gap has been
            # written off, it must not be reported again.
            looked_at = max((part.number for part in accepted if part.kind is LossKind.GAP), default=0) / 1000
            skipped = gap_of_skipped_rows(facts, (known | self._unstored).get(NO_RECORDS))
            gaps += filter(None, [recreated_slot(facts, since=looked_at), skipped])

        for gap in gaps:
            earlier = (known | self._unstored).get(gap.code)
            if earlier is None or gap.code not in self._present:
                self._unstored[gap.code] = _seen(gap, earlier, facts.present)
        self._present = {gap.code for gap in gaps}

    def _note_expired(self, facts: Facts, known: dict[str, Gap]) -> None:
        """Add a gap to `_unstored` whenever Kafka has deleted records that a consumer group had not read.

        The new gap replaces an earlier gap of the same group and topic, which is removed from `known` and
        the local files. A loss that has been written off gets no new gap.
        """
        shard = self._definition.shard
        if facts.read_elsewhere or (shard and shard.number > 1):  # all shards see the same groups
            return

        table = facts.postgres.gap_table if facts.postgres else None
        open_gaps = (known | self._unstored).values()
        closed_gaps = (*(table.closed if table else ()), *self._files.read_closed())
        for gap in self._expiry.new_gaps(facts.sample, open_gaps, closed_gaps):
            for earlier in [*known.values(), *self._unstored.values()]:
                if _have_one_subject(earlier, gap):
                    self._unstored.pop(earlier.code, None)
                    if self._remove_file(earlier):
                        known.pop(earlier.code, None)
            self._unstored[gap.code] = _seen(gap, None, facts.present)

    def _store_unstored(self, facts: Facts) -> dict[str, Gap]:
        """Write the gaps in `_unstored` to the gap table, or to local files if that is not possible.

        Returns the gaps that were written to the table, by code, with the ids that the table gave them. A gap
        whose existing file has an unknown format stays in `_unstored`. Raises OSError if a file cannot be
        written.

        Writing to the table opens a separate session, commits each gap, and may wait 10 s for a lock. A gap
        for expired records also closes the table's earlier gaps of the same consumer group and topic.
        """
        in_table = {}
        if self._unstored and self._may_write_table(facts):
            with (
                suppress(OutboxError, psycopg.Error),
                postgres.connect_as_admin(self._definition, APPLICATION_NAME) as conn,
            ):
                for gap in list(self._unstored.values()):
                    gap_id = gap_table.record(conn, self._definition, gap)
                    if gap_id is not None:  # the table may have been dropped since the sample
                        in_table[gap.code] = replace(gap, id=gap_id)
                        del self._unstored[gap.code]

        # The gaps that could not be stored in the table go into local files.
        refused = {}
        for gap in self._unstored.values():
            try:
                self._files.record(gap)
            except UnknownFormat:
                refused[gap.code] = gap
        self._unstored = refused
        return in_table


def _seen(gap: Gap, earlier: Gap | None, now: Point) -> Gap:
    """Return `gap` with its time, id and server filled in.

    If the `earlier` gap with the same code is still open, the two gaps are merged. The result keeps the
    earlier time.
    """
    if earlier is None:
        return replace(gap, seen_at=now.at, id=int(now.at * 1000), server=now.system_identifier)

    causes = earlier.causes or (earlier.cause,)
    if gap.cause not in causes and not gap.needs_repair:
        causes += (gap.cause,)
    return replace(
        earlier, cause="; ".join(causes), causes=causes, id=int(now.at * 1000), server=now.system_identifier
    )


def _have_one_subject(gap: Gap, other: Gap) -> bool:
    """Return whether both gaps are about expired records of the same consumer group and topic."""
    first, second = ExpiredRecords.of(gap), ExpiredRecords.of(other)
    return first is not None and second is not None and first.subject == second.subject


def _is_covered(local: Gap, stored: Gap | None) -> bool:
    """Return whether the gap table's entry `stored` already covers the loss in a local gap."""
    if stored is None:
        return False
    if local.needs_repair or ExpiredRecords.of(local):  # the offset or the code identifies the loss
        return True
    return (local.id or 0) / 1000 <= (stored.seen_at or 0.0)


def _is_decided(facts: Facts, gap: Gap) -> bool:
    """Return whether the reconciliation has looked for every row in Kafka since the gap was seen.

    The gap is then no longer needed, because any lost events are reported by their ids.
    """
    status, age = facts.sample.reconciliation, delivery.comparison_age(facts)
    # Unless PostgreSQL has kept every row since the gap was seen, a lost event may have no row to compare.
    if status is None or not status.had_rows_at(gap.seen_at):
        return False
    if age is None or ExpiredRecords.of(gap) or facts.sample.at - age < (gap.seen_at or 0.0):
        return False
    return gap.position is None or gap.position != facts.present.offset
