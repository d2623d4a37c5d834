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
    """A filter that selects the topics belonging to one pipeline.

    Each aggregate type has a topic. The pipeline's topics are those of the aggregate types that are listed in
    the definition or occur in the rows of `tables`.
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

        A topic belongs to the pipeline if one of the pipeline's aggregate types is routed to it. For an
        unknown topic, the aggregate types are read from the outbox tables, and the answer is cached. Pass
        `again=True` to recheck topics that were excluded earlier, because new rows may have new aggregate
        types.

        If topic names cannot be derived from aggregate types, all of `topics` is returned.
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
    """Return a filter for the topics to search when verifying that rows were delivered.

    Returns None (no filter) if the ids are UUIDs, which are unique across outboxes. An id such as 17 could
    also belong to another outbox, so it proves delivery only in this pipeline's own topics.
    """
    if shape.id_kind is IdKind.UUID:
        return None
    return OwnTopics(conn, definition, shape, [sql.Identifier(shape.table.schema, shape.table.name)])
