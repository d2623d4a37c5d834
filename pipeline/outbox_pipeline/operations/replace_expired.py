"""Publish the events again whose records Kafka deleted before a consumer group had read them.

Deleted records cannot be asked for their ids. Their rows are among those that have no record on Kafka now,
so these are published. A loss ends once such rows fill its offsets, in its own partition.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from outbox_connectors.definition import Definition, Encoding
from outbox_connectors.record import partition_of
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.operations import replay
from outbox_pipeline.operations.replay import Selection
from outbox_pipeline.reconciliation import compare
from outbox_pipeline.servers import expired_records, topics
from outbox_pipeline.servers.expired_records import ExpiryCount, GroupPartition
from outbox_pipeline.servers.outbox_shape import EventId

Losses = Mapping[GroupPartition, ExpiryCount]


@dataclass(frozen=True, slots=True)
class Removed:
    """An event whose record Kafka may have removed."""

    topic: str
    partition: int | None  # None: its key does not tell
    occurred_at: datetime | None
    batch: datetime | None  # when the relay archived it


def losses(pipeline: Pipeline, selection: Selection) -> Losses:
    """Return the records that expired unread by any group, as far as `selection` covers them."""
    definition = pipeline.definition
    return {
        key: entry
        for key, entry in expired_records.read(pipeline.conn, definition).items()
        if entry.records
        and selection.aggregate_type in (None, expired_records.aggregate_type(definition, key[1]))
        and (selection.until is None or (entry.until is not None and entry.until <= selection.until))
    }


def replace_expired(
    pipeline: Pipeline,
    group: str,
    selection: Selection,
    known: Losses,
    reason: str,
    *,
    accept_loss: bool,
    rate: float,
    dry_run: bool,
) -> tuple[int, int]:
    """Replay what `group` has lost. Return how many events were published, and how many offsets have none.

    The latter stay in the table of expired records, unless `accept_loss` is set. Every group gets the events,
    so they count for the other losses in `known` too. Raises what `replay` raises.
    """
    conn, definition = pipeline.conn, pipeline.definition
    names = {topic for name, topic, _ in known if name == group}
    if not names:
        return 0, 0
    with compare(definition, since=selection.since, before=selection.until, final=True) as found:
        absent = [row.id for rows in found.without_record() for row in rows if row.topic in names]
        removed = [row.id for rows in found.without_record(lost=False) for row in rows if row.topic in names]
    left = unfilled(known, _read_removed(pipeline, removed, names))
    if not replay.compacted(definition, names):  # there, the later events of a key must follow
        selection = replace(selection, ids=absent)
    count = replay.replay(pipeline, replace(selection, as_it_is=True), reason, rate=rate, dry_run=dry_run)
    for key, entry in () if dry_run else known.items():
        expired_records.reduce(
            conn, definition, key, entry, 0 if accept_loss and key[0] == group else left[key]
        )
    return count, sum(records for key, records in left.items() if key[0] == group)


def _read_removed(pipeline: Pipeline, ids: Sequence[EventId], names: Iterable[str]) -> list[Removed]:
    definition = pipeline.definition
    states = topics.inspect(definition.kafka, names) if _has_plain_keys(definition) else {}
    found = []
    for kind, key, occurred_at, relayed_at in replay.read_places(pipeline, ids):
        topic = definition.kafka.topic_of(kind or "")
        state = states.get(topic)
        partition = partition_of(key.encode(), state.partitions) if state and key is not None else None
        found.append(Removed(topic, partition, occurred_at, relayed_at))
    return found


def _has_plain_keys(definition: Definition) -> bool:
    return definition.record.key is Encoding.PLAIN and "key.converter" not in definition.connect.config


def unfilled(known: Losses, events: Sequence[Removed]) -> dict[GroupPartition, int]:
    """Return how many offsets of each loss are neither one of `events` nor the marker of its batch. Pure."""
    placed: defaultdict[tuple[str, int | None], list[Removed]] = defaultdict(list)
    for event in events:
        placed[event.topic, event.partition].append(event)
    left, used = {}, Counter[tuple[str, str, int | None]]()
    for (group, topic, partition), entry in known.items():
        records = entry.records
        for place in (partition, None):
            filled = min(
                records, max(0, _offsets(placed[topic, place], entry.until) - used[group, topic, place])
            )
            used[group, topic, place] += filled
            records -= filled
        left[group, topic, partition] = records
    return left


def _offsets(events: Iterable[Removed], until: datetime | None) -> int:
    older = [one for one in events if not (until and one.occurred_at and one.occurred_at >= until)]
    return len(older) + len({one.batch for one in older if one.batch})
