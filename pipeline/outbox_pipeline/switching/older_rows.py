"""Find the rows of an adopted outbox that may be older than its connector.

Consumers may have received these events in another way, and their inbox need not know the ids. Nothing shows
when the connector began, so this applies to every missing row that no delivered row precedes.
"""

from __future__ import annotations

from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.reconciliation import Comparison, Outcome
from outbox_pipeline.reconciliation.checkpoint import MAX_BIGINT
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.servers.postgres import outbox_shape
from outbox_pipeline.servers.state.relay_names import relay_names


def find(pipeline: Pipeline, comparison: Comparison) -> PositionSet:
    """Return the numbers of such rows.

    Rows count as delivered if the comparison has left them out, or if the checkpoint saw them in a topic that
    was deleted since.
    """
    definition, state = pipeline.definition, comparison.session().state
    missing = comparison.numbers(Outcome.MISSING)
    if definition.ownership.our_connector or not missing:
        return PositionSet()

    delivered = comparison.numbers(Outcome.DELIVERED, Outcome.SUPERSEDED) | comparison.lost_with_topic
    firsts = [delivered.first if delivered else MAX_BIGINT]
    if state.sequence is not None and firsts[0] > missing.first:  # otherwise the numbers are not positions
        shape, names = outbox_shape.read(pipeline.conn, definition.outbox), relay_names(definition)
        compared = {"compared": comparison.numbers(*Outcome).multirange()}
        for table in (names.outbox, *([names.history] if "history" in state.present else [])):
            query = shape.statement("read_first_uncompared", table=names.qualified(table))
            firsts += [position for (position,) in pipeline.conn.execute(query, compared)]
    return missing.up_to(min(firsts) - 1)
