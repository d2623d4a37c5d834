"""Detect records that Kafka deleted before a consumer group had committed them. Performs no I/O.

The loss is visible only while the group's committed offset is below the start of the partition. The evidence
disappears once the consumer skips ahead, so the loss is recorded as a gap.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from math import inf

from outbox_connectors.definition import Definition
from outbox_pipeline.reconciliation.rounds import SKEW_SECONDS
from outbox_pipeline.servers.kafka.offset_reader import Partition
from outbox_pipeline.servers.kafka.topic_reader import aggregate_type_of
from outbox_pipeline.servers.state.gap_table import ExpiredRecords, Gap
from outbox_pipeline.watch.sources.sample import GroupSample, KafkaSample, PostgresSample, Sample


class UnreadExpiry:
    """Tracks a pipeline's consumer groups across samples, to detect records that expired unread."""

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        # Maps (group, partition) to (committed offset, offset of the first unread record).
        self._first_unread: dict[tuple[str, Partition], tuple[int, int]] = {}

    def new_gaps(self, sample: Sample, still_open: Iterable[Gap], closed: Iterable[Gap]) -> list[Gap]:
        """Return a gap for each new loss. A new gap replaces any open gap with the same `subject`."""
        if not (isinstance(sample.kafka, KafkaSample) and isinstance(sample.postgres, PostgresSample)):
            return []

        open_losses = list(filter(None, map(ExpiredRecords.of, still_open)))
        known = {
            (loss.subject, loss.starts)
            for loss in (*open_losses, *filter(None, map(ExpiredRecords.of, closed)))
        }

        transactional = self._definition.connect.exactly_once
        gaps = []
        for group in sample.kafka.groups:
            for loss in self._detect_losses(sample.kafka, group, sample.at, transactional=transactional):
                if (loss.subject, loss.starts) not in known:
                    gaps.append(loss.gap())
        return gaps

    def _detect_losses(
        self, kafka: KafkaSample, group: GroupSample, now: float, *, transactional: bool
    ) -> Iterator[ExpiredRecords]:
        """Yield a loss for each topic in which Kafka deleted records that `group` had not committed.

        For partitions without a loss, the offset of the first unread record is stored. Only transaction
        markers lie between the committed offset and that record, and their later deletion must not be
        mistaken for a loss.
        """
        # By topic, for each partition: the number of lost offsets, and the time of the oldest record left.
        lost: defaultdict[str, list[tuple[int, float]]] = defaultdict(list)
        for partition, unread in kafka.unread(group).items():
            if partition not in group.committed or partition not in kafka.starts:
                continue
            committed, start = group.committed[partition], kafka.starts[partition]
            if committed >= start:
                if unread.written_at is not None or not unread.records:  # otherwise it was not read
                    self._first_unread[group.name, partition] = committed, unread.offset
                continue

            seen_committed, first = self._first_unread.get((group.name, partition), (None, 0))
            if seen_committed != committed:
                # A consumer that commits after each record stays before the last transaction marker.
                first = committed + 1 if transactional else committed
            if first < start:
                lost[partition[0]].append((start - first, min(unread.written_at or inf, now)))

        for topic, partitions in lost.items():
            records, times = zip(*partitions, strict=True)
            # Sum over all partitions, so that the loss keeps its identity as the group skips ahead in each.
            starts = sum(start for (name, _), start in kafka.starts.items() if name == topic)
            aggregate_type = aggregate_type_of(self._definition.kafka.topic, topic)
            yield ExpiredRecords(
                group.name, topic, aggregate_type, sum(records), starts, self._until(max(times), now)
            )

    def _until(self, oldest_left: float, now: float) -> int:
        """Return an upper bound on the epoch time of the lost events, or 0 if the rows have no timestamp.

        `oldest_left` is the timestamp of the oldest remaining record in an affected partition. If several
        partitions are affected, the latest of these timestamps is used.
        """
        columns = self._definition.outbox.columns
        if columns is not None and not columns.occurred_at:
            return 0
        # The time of an event does not say when its record was published.
        published = now if self._definition.record.timestamp else max(0.0, oldest_left)
        return int(published + SKEW_SECONDS)
