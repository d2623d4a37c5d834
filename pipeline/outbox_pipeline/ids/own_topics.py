"""Distinguish a pipeline's own topics from unrelated topics that also match its topic template."""

from __future__ import annotations

from collections.abc import Sequence

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.connector.wire_form import why_topics_unknown
from outbox_connectors.definition import Definition
from outbox_connectors.profile import render_for_oldest
from outbox_pipeline.servers.outbox_shape import IdKind, OutboxShape

Connection = psycopg.Connection[TupleRow]


class OwnTopics:
    """A filter that tells a pipeline's own topics from other applications' topics with similar names.

    Each aggregate type has one topic. A topic is the pipeline's own if its aggregate type is listed in the
    definition or occurs in a row of `tables`, the outbox tables.
    """

    def __init__(
        self, conn: Connection, definition: Definition, shape: OutboxShape, tables: Sequence[sql.Identifier]
    ) -> None:
        self._conn, self._kafka, self._shape, self._tables = conn, definition.kafka, shape, tables
        self._known = {spec.name for spec in definition.kafka.aggregates.values()}
        rerouted = any(key == "transforms" or ".route." in key for key in definition.connect.config)
        if definition.connect.adopted:  # its connect.config may merely spell the template differently
            rerouted = bool(why_topics_unknown(render_for_oldest(definition), definition))
        self._follows_template = "aggregate_type" in shape.columns and not rerouted
        self.others: set[str] = set()  # left out by the last call of `among`

    def among(self, topics: set[str], *, again: bool = False) -> set[str]:
        """Return the subset of `topics` that belongs to this pipeline.

        A topic belongs to the pipeline if it is named after an aggregate type found in the outbox tables.
        If the pipeline names its topics in another way, all `topics` are returned.

        The aggregate types are cached. Pass `again=True` to recheck topics that an earlier call rejected,
        because new rows may have introduced new types.
        """
        if not self._follows_template:
            return topics
        if topics - self._known - (set() if again else self.others):
            for table in self._tables:
                rows = self._conn.execute(self._shape.statement("ids_read_aggregate_types", table=table))
                self._known.update(self._kafka.topic_of(kind) for (kind,) in rows)
        self.others = topics - self._known
        return topics & self._known


def for_proof(conn: Connection, definition: Definition, shape: OutboxShape) -> OwnTopics | None:
    """Return a filter that limits a search for delivered events to this pipeline's own topics.

    An id such as 17 can occur in several outboxes. Finding it in another pipeline's topic would not
    prove that this pipeline's event was delivered.

    Returns None if the ids are UUIDs. They are unique across outboxes, so no filter is needed.
    """
    if shape.id_kind is IdKind.UUID:
        return None
    return OwnTopics(conn, definition, shape, [sql.Identifier(shape.table.schema, shape.table.name)])
