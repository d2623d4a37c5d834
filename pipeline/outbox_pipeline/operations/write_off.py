"""Accept that events are lost, or that nobody can tell, so that they are no longer reported."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from outbox_pipeline.errors import Refused, UsageError
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.operations import delivery
from outbox_pipeline.operations.audit_report import MAX_LISTED
from outbox_pipeline.reconciliation import Outcome, Reconciler
from outbox_pipeline.servers import gap_table, outbox_shape
from outbox_pipeline.servers.gaps import Gap

SETTLE_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class WriteOff:
    """What was written off, or would be. Events without a row are counted, but have no id."""

    events: int
    ids: tuple[str, ...]  # at most MAX_LISTED
    gaps: tuple[Gap, ...]

    def document(self) -> dict[str, Any]:
        """Return the result as a JSON document."""
        return {"events": self.events, "ids": list(self.ids), "gaps": [gap.document() for gap in self.gaps]}


def write_off(
    pipeline: Pipeline,
    reason: str,
    *,
    ids: Sequence[str] = (),
    only_unknown: bool = False,
    dry_run: bool = False,
) -> WriteOff:
    """Write off the events with `ids`, or all missing and unknown events and the gaps.

    Such events are never published by a recovery, and their rows may be pruned. Raises Refused, before any
    change, if one of `ids` is neither missing nor unknown.
    """
    conn, definition = pipeline.conn, pipeline.definition
    if not reason.strip():
        raise UsageError("a write-off needs a reason", remedy="give --reason")
    shape = outbox_shape.read(conn, definition.outbox)
    wanted = {shape.parse_id(one) for one in ids}
    outcomes = delivery.NOT_KNOWN if only_unknown else (Outcome.MISSING, *delivery.NOT_KNOWN)
    with (
        pipeline.locked(),
        Reconciler(definition, store=not dry_run, lock_holder=conn.info.backend_pid) as reconciler,
    ):
        tick = None if dry_run else delivery.ticker(conn, definition)
        delivery.catch_up(reconciler, SETTLE_SECONDS, pipeline.say, tick)
        rows = (
            [row for row in some if not wanted or row.id in wanted] for some in reconciler.rows(*outcomes)
        )
        listed = delivery.first_ids(rows, max(MAX_LISTED, len(wanted)))
        if others := sorted(set(map(str, wanted)).difference(listed)):
            raise Refused(
                f"is not {'unknown' if only_unknown else 'missing'}, so it cannot be written off",
                where=f"event {others[0]}",
                remedy="nothing was changed; outboxctl write-off --dry-run without --id lists the events",
            )
        events = reconciler.write_off(reason, ids=list(wanted) or None, outcomes=outcomes, dry_run=dry_run)
        gaps = () if wanted or only_unknown else gap_table.open_gaps(conn, definition)
        gaps = tuple(gap for gap in gaps if not gap.needs_repair)
        if not dry_run:
            gap_table.close(conn, definition, gaps, f"written off: {reason}")
    return WriteOff(events, tuple(listed), gaps)
