"""Start a comparison at the stored checkpoint, so that its cost does not depend on the size of the outbox.

The checkpoint may be wrong, so such a comparison proves nothing about the rows that it skips. It is used to
republish missing rows early, and must be followed by a comparison of all rows.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.reconciliation.checkpoint import Checkpoint, TopicProgress
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.reconciler import Reconciler
from outbox_pipeline.reconciliation.records import Topics
from outbox_pipeline.reconciliation.rounds import SKEW_SECONDS, kafka_lender
from outbox_pipeline.reconciliation.status import Outcome
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape

MAX_SPANS: Final = 16  # ranges of positions in one query
LOOK_BACK_RECORDS: Final = 10_000  # of each topic, besides two for each of its rows


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """A checkpoint, and the rows up to its position that must be compared again."""

    checkpoint: Checkpoint
    not_found: PositionSet

    def condition(self, shape: OutboxShape) -> sql.Composable:
        """Return the condition that selects these rows, and all rows beyond the checkpoint."""
        # An index cannot search for a multirange, so also add plain ranges that cover the positions.
        spans: list[sql.Composable] = [
            shape.statement("reconcile_span", first=sql.Literal(first), last=sql.Literal(last))
            for first, last in self.not_found.spans(MAX_SPANS)
        ]
        return shape.statement(
            "reconcile_resumed",
            after=sql.Literal(self.checkpoint.position),
            spans=sql.SQL(" OR ").join(spans or [sql.SQL("false")]),
            only=sql.Literal(self.not_found.multirange()),
        )


@dataclass(frozen=True, slots=True)
class NoResumePoint:
    """The reason why a recovery cannot start from the checkpoint, and must compare all rows first."""

    cause: str


def read_resume_point(definition: Definition, *, include_unknown: bool) -> ResumePoint | NoResumePoint:
    """Read the stored checkpoint, and check it against PostgreSQL and Kafka. Stores nothing.

    Rows with the outcome UNKNOWN are compared again only if `include_unknown` is set. Raises Unreachable if a
    server is unavailable.
    """
    borrow_kafka = kafka_lender(definition)
    with Reconciler(definition, store=False) as reconciler:
        stored = reconciler.load_checkpoint()
        has_compared = stored is not None and stored.position > 0
        # Only a step notices that a topic was replaced, or that a partition has lost records.
        status = reconciler.step() if has_compared else reconciler.status()
        checkpoint = reconciler.load_checkpoint()

    if status.unavailable or status.started_over:
        return NoResumePoint(f"the checkpoint cannot be used: {status.unavailable or status.started_over}")
    if checkpoint is None or not has_compared:
        return NoResumePoint(
            f"no checkpoint has been stored yet by {outboxctl('watch')} or {outboxctl('status')}"
        )

    with borrow_kafka() as kafka:
        if name := _find_compacted_topic(kafka, checkpoint):
            return NoResumePoint(
                f"topic {name} may be compacted, so an older event must not be published after a newer one"
            )
    return ResumePoint(checkpoint, not_found_by(checkpoint, include_unknown=include_unknown))


def _find_compacted_topic(kafka: Topics, checkpoint: Checkpoint) -> str | None:
    """Return a topic that is compacted or has an unreadable configuration, if there is one."""
    for name, topic in checkpoint.topics.items():
        if topic.id and kafka.read_retention(name).may_compact:
            return name
    return None


def not_found_by(checkpoint: Checkpoint, *, include_unknown: bool) -> PositionSet:
    """Return the positions of the checkpoint's rows that a recovery may have to republish. Pure."""
    outcomes = (Outcome.MISSING, Outcome.UNKNOWN) if include_unknown else (Outcome.MISSING,)
    return checkpoint.in_flight | checkpoint.holes | checkpoint.positions(*outcomes)


def look_back(
    kafka: Topics, topics: Mapping[str, TopicProgress], rows: Mapping[str, PositionSet], earliest: float
) -> None:
    """Move the offsets in `topics` back towards `earliest`, the epoch time of the oldest row.

    This guards against publishing an event twice because the checkpoint wrongly skipped its record. The
    number of records to reread is limited, because otherwise one old or backdated row would make the
    comparison read the whole topic.
    """
    partitions = [(name, index) for name in rows for index in range(len(topics[name].partitions))]
    if not partitions:
        return

    by_time = kafka.read_offsets_at(partitions, max(0.0, earliest - SKEW_SECONDS))
    for (name, index), offset in by_time.items():
        progress = topics[name].partitions[index]
        most = (LOOK_BACK_RECORDS + 2 * len(rows[name])) // len(topics[name].partitions)
        if offset < progress.offset:
            progress.offset = max(offset, progress.offset - most)
