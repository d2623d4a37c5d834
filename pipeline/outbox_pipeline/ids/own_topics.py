"""Tell a pipeline's topics from those of others that its topic template matches as well."""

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
    """The topics of the aggregate types that the definition names or that have a row in one of `tables`."""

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
        """Return the pipeline's own of these topics; all if the topic of a row cannot be derived.

        Reads the tables if there is a topic that has not been decided yet. `again` also checks those that
        were left out, because rows may have been written since.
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
    """Return the topics in which an id proves that a row of the outbox is delivered; None: any topic.

    Another outbox has an event 17 as well, but never the same UUID.
    """
    if shape.id_kind is IdKind.UUID:
        return None
    return OwnTopics(conn, definition, shape, [sql.Identifier(shape.table.schema, shape.table.name)])
