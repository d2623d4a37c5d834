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
        """Return those of `topics` that are the topic of one of this pipeline's aggregate types.

        When a topic is seen for the first time, the outbox tables may be queried for their aggregate types.
        The answer is cached. Pass `again=True` to recheck the topics that were excluded, because new rows may
        have added aggregate types.

        If the pipeline does not name its topics after aggregate types, nothing is filtered out.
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
